#include <ATen/ops/empty_like.h>
#include <fmt/format.h>

#include <cmath>
#include <numbers>
#include <utility>

#include "millrace/methods/spiking/torch/spiking_layers.h"
#include "millrace/model/ir/operator_table.h"
#include "millrace/model/layers/builtin_layer.h"

namespace millrace {
namespace {

struct LifNeuron {
  double decay;
  double threshold;
  bool smooth;  // LayerContext::is_gradient_check()

  // The argument of the arc tangent.
  at::Tensor excess(const at::Tensor& potential) const {
    return potential.sub(threshold).mul_(std::numbers::pi / threshold);
  }
  at::Tensor spikes(const at::Tensor& potential) const {
    return smooth ? excess(potential).atan_().div_(std::numbers::pi).add_(0.5)
                  : potential.clone().ge_(threshold);
  }
  at::Tensor surrogate(const at::Tensor& potential) const {
    return excess(potential).square_().add_(1).mul_(threshold).reciprocal_();
  }
};

// The last two arguments of both operators.
LifNeuron lif_neuron_of(const KernelCall& call, std::size_t first) {
  return {call.arguments[first].toDouble(), call.arguments[first + 1].toDouble(),
          call.context.is_gradient_check()};
}

// Returns the spikes and the potentials before the reset.
Tensors lif_kernel(const KernelCall& call) {
  const LifNeuron neuron = lif_neuron_of(call, 1);
  at::Tensor potentials = call.tensor(0).clone(at::MemoryFormat::Contiguous);
  at::Tensor spikes = at::empty_like(potentials);
  for (int64_t t = 0; t < potentials.size(1); ++t) {
    const at::Tensor potential = potentials.select(1, t);
    const at::Tensor fired = neuron.spikes(potential);
    spikes.select(1, t).copy_(fired);
    if (t + 1 < potentials.size(1)) {
      potentials.select(1, t + 1).addcmul_(potential, fired.neg_().add_(1), neuron.decay);
    }
  }
  return {std::move(spikes), std::move(potentials)};
}

// du[t] = ds[t] s'[t] + decay du[t+1] (1 - s[t] - u[t] s'[t]), and dx = du.
Tensors lif_backward_kernel(const KernelCall& call) {
  const LifNeuron neuron = lif_neuron_of(call, 2);
  const at::Tensor& potentials = call.tensor(1);
  at::Tensor gradients = call.tensor(0).clone(at::MemoryFormat::Contiguous);
  for (int64_t t = potentials.size(1) - 1; t >= 0; --t) {
    const at::Tensor potential = potentials.select(1, t);
    const at::Tensor slope = neuron.surrogate(potential);
    const at::Tensor gradient = gradients.select(1, t);
    gradient.mul_(slope);
    if (t + 1 < potentials.size(1)) {
      const at::Tensor carried = neuron.spikes(potential).addcmul_(potential, slope).neg_().add_(1);
      gradient.addcmul_(gradients.select(1, t + 1), carried, neuron.decay);
    }
  }
  return {std::move(gradients)};
}

const InternalOperator kLifOperator(
    "millrace::lif(Tensor self, float decay, float threshold) -> (Tensor, Tensor)", &lif_kernel);
const InternalOperator kLifBackwardOperator(
    "millrace::lif_backward(Tensor grad, Tensor potentials, float decay, float threshold) -> "
    "Tensor",
    &lif_backward_kernel);

LayerGraphs lif_graphs(double decay, double threshold) {
  internal::LayerBuilder g;
  const GraphValues y = g.forward.call("millrace::lif", {g.input, decay, threshold}, 2);
  return g.finish(y[0], g.backward("millrace::lif_backward", {g.gradient, y[1], decay, threshold}));
}

TensorSpecs lif_outputs(const Layer& layer, const TensorSpecs& inputs) {
  const TensorSpec& input = internal::float_input(layer, inputs);
  if (input.sample_shape.empty()) {
    internal::refuse_input(layer, "[time steps, ...]", input);
  }
  return {input};
}

}  // namespace

LayerPtr lif(std::string name, double decay, double threshold) {
  if (!(decay >= 0 && decay <= 1 && threshold > 0 && std::isfinite(threshold))) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("layer \"{}\" (lif): decay must be in [0, 1] and threshold positive, "
                            "found {} and {}",
                            name, decay, threshold));
  }
  LayerDefinition layer{.name = std::move(name), .kind = "lif"};
  layer.outputs = &lif_outputs;
  layer.flops = &internal::flop_per_element;
  layer.graphs = [decay, threshold](std::size_t) { return lif_graphs(decay, threshold); };
  return make_graph_layer(std::move(layer));
}

}  // namespace millrace
