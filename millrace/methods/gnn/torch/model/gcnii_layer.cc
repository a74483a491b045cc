// The layer of GCNII. The initial residual is added while aggregating, and the identity mapping is
// folded into the weight.
#include <ATen/ops/empty.h>
#include <ATen/ops/zeros.h>

#include <memory>
#include <utility>

#include "millrace/methods/gnn/torch/model/aggregation.h"
#include "millrace/methods/gnn/torch/model/layer_kinds.h"
#include "millrace/methods/gnn/torch/model/row_passes.h"
#include "millrace/model/ops/cpu/matmul.h"

namespace millrace::internal {
namespace {

class GcniiLayer final : public NodeLayer {
 public:
  GcniiLayer(std::string name, const NodeLayerSpec& spec) : NodeLayer(std::move(name), spec) {}

  std::vector<ParameterSpec> parameters() const override {
    return {ParameterSpec{"weight", {spec().out, spec().in}, fan_in_bound(spec().in)}};
  }

  Tensors forward_all(const LayerContext& context, at::TensorList inputs, const Tensors& weights,
                      Tensors& saved) const override {
    const gnn::Block& block = block_of(context);
    const at::Tensor x = drop_input(context, inputs[0]);
    const at::Tensor h0 = inputs.back().narrow(0, 0, block.num_targets()).contiguous();
    MILLRACE_CHECK(h0.size(1) == spec().in);
    const at::Tensor support =
        propagation(block).apply(x, {.addend = h0, .addend_scale = spec().alpha});
    const at::Tensor out = matrix_product(context, support, with_identity(weights[0]).t());
    if (spec().activates) {
      out.relu_();
    }
    if (context.training) {
      // The last has no elements: it records the rows of h0.
      saved = {out, support, at::empty({inputs.back().size(0), 0}, x.options())};
    }
    return spec().passes_h0 ? Tensors{out, h0} : Tensors{out};
  }

  Tensors backward_input_all(const LayerContext& context, Tensors& saved, const Tensors& weights,
                             at::TensorList grads, bool need_input_gradient,
                             Tensors& kept) const override {
    const gnn::Block& block = block_of(context);
    const at::Tensor dz = preactivation_gradient(grads[0], saved[0], spec().activates).rows;
    const int64_t h0_rows = saved[2].size(0);
    kept = {dz, saved[1]};
    saved.clear();
    if (!need_input_gradient) {
      return {};
    }
    const at::Tensor of_support = matrix_product(context, dz, with_identity(weights[0]));
    const at::Tensor dx = propagation(block).apply_transposed(of_support);
    drop_input_gradient(context, dx);

    const at::Tensor dh0 = spec().hop == 0 ? dx : at::zeros({h0_rows, spec().in}, dx.options());
    const at::Tensor of_targets = dh0.narrow(0, 0, block.num_targets());
    of_targets.add_(of_support, spec().alpha);
    if (spec().passes_h0 && grads[1].defined()) {
      of_targets.add_(grads[1]);
    }
    return spec().hop == 0 ? Tensors{dx} : Tensors{dx, dh0};
  }

  void backward_weight(const LayerContext& context, const Tensors& kept,
                       const Tensors& sums) const override {
    sums[0].add_(matrix_product(context, kept[0].t(), kept[1]), spec().beta);
  }

 private:
  Propagation propagation(const gnn::Block& block) const {
    return Propagation::symmetric(block, 1 - spec().alpha);
  }

  // (1 - beta) I + beta weight.
  at::Tensor with_identity(const at::Tensor& weight) const {
    at::Tensor mapping = weight.mul(spec().beta);
    mapping.diagonal().add_(1 - spec().beta);
    return mapping;
  }
};

}  // namespace

LayerPtr gcnii_layer(std::string name, const NodeLayerSpec& spec) {
  return std::make_unique<GcniiLayer>(std::move(name), spec);
}

}  // namespace millrace::internal
