#include <ATen/ops/batch_norm_update_stats.h>
#include <ATen/ops/empty.h>
#include <ATen/ops/from_blob.h>
#include <ATen/ops/native_batch_norm.h>
#include <ATen/ops/native_batch_norm_backward.h>
#include <ATen/ops/stack.h>
#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <utility>
#include <vector>

#include "millrace/model/device/copies.h"
#include "millrace/model/internal/norm_kernels.h"
#include "millrace/model/ir/operator_table.h"
#include "millrace/model/layers.h"
#include "millrace/model/layers/builtin_layer.h"
#include "millrace/model/ops/sync_batch_norm.h"

namespace millrace {
namespace {

using internal::NormShape;

constexpr double kEpsilon = 1e-5;
constexpr double kMomentum = 0.1;

// Per channel, in double whatever the layer's dtype.
using Channels = std::vector<double>;

template <typename T>
Channels to_channels(const at::Tensor& tensor) {
  const T* values = tensor.data_ptr<T>();
  return {values, values + tensor.numel()};
}

// A row of a [rows, channels] tensor of float64.
double* row(const at::Tensor& table, int64_t index) {
  return table.data_ptr<double>() + index * table.size(1);
}

NormShape norm_shape_of(const at::Tensor& image) {
  return {image.size(0), image.size(1), image.size(2) * image.size(3)};
}

void check_values(const std::string& layer, double count) {
  if (count == 1) {
    throw Error(
        ErrorCode::kInvalidArgument,
        fmt::format(
            "layer \"{}\" (batch_norm2d) expects more than one value per channel when training, "
            "found one sample of one pixel; use fewer microbatches or a larger batch",
            layer));
  }
}

void invert(const Channels& variance, double* inverse) {
  for (std::size_t c = 0; c < variance.size(); ++c) {
    inverse[c] = 1.0 / std::sqrt(variance[c] + kEpsilon);
  }
}

void accumulate_moments(at::TensorList accumulators, double count, const double* mean,
                        const Channels& variance) {
  double* sum = accumulators[0].data_ptr<double>();
  double* squares = accumulators[1].data_ptr<double>();
  for (int64_t c = 0; c < std::ssize(variance); ++c) {
    sum[c] += count * mean[c];
    squares[c] += count * (variance[static_cast<std::size_t>(c)] + mean[c] * mean[c]);
  }
  *accumulators[2].data_ptr<double>() += count;
}

template <typename T>
void move_buffers(at::TensorList buffers, double count, const double* mean,
                  const Channels& variance) {
  T* running_mean = buffers[0].data_ptr<T>();
  T* running_var = buffers[1].data_ptr<T>();
  for (int64_t c = 0; c < std::ssize(variance); ++c) {
    const double unbiased = variance[static_cast<std::size_t>(c)] * count / (count - 1);
    running_mean[c] = static_cast<T>((1 - kMomentum) * static_cast<double>(running_mean[c]) +
                                     kMomentum * mean[c]);
    running_var[c] = static_cast<T>((1 - kMomentum) * static_cast<double>(running_var[c]) +
                                    kMomentum * unbiased);
  }
}

// What a training forward found goes to the buffers, at once or with the step.
void note_moments(const LayerContext& context, double count, const double* mean,
                  const Channels& variance) {
  if (!context.accumulators.empty()) {
    accumulate_moments(context.accumulators, count, mean, variance);
    return;
  }
  internal::with_float_type(context.buffers[0].scalar_type(), [&](auto zero) {
    move_buffers<decltype(zero)>(context.buffers, count, mean, variance);
  });
}

// All in float64. `momentum` has one element.
void move_buffers_on_device(at::TensorList buffers, const at::Tensor& mean,
                            const at::Tensor& unbiased, const at::Tensor& momentum) {
  buffers[0].copy_(mean.sub(buffers[0]).mul_(momentum).add_(buffers[0]));
  buffers[1].copy_(unbiased.sub(buffers[1]).mul_(momentum).add_(buffers[1]));
}

void note_moments_on_device(const LayerContext& context, double count, const at::Tensor& mean,
                            const at::Tensor& variance) {
  if (context.accumulators.empty()) {
    move_buffers_on_device(context.buffers, mean, variance.mul(count / (count - 1)),
                           mean.new_full({1}, kMomentum));
    return;
  }
  context.accumulators[0].add_(mean, count);
  context.accumulators[1].add_(variance.addcmul(mean, mean), count);
  context.accumulators[2].add_(count);
}

// The count stays on the device, so a step without samples has a momentum of zero.
void commit_moments_on_device(at::TensorList accumulators, at::TensorList buffers) {
  const at::Tensor count = accumulators[2].clamp_min(2);
  const at::Tensor mean = accumulators[0].div(count);
  const at::Tensor variance = accumulators[1].div(count).sub_(mean.mul(mean)).clamp_min(0);
  move_buffers_on_device(buffers, mean, variance.mul(count).div_(count.sub(1)),
                         accumulators[2].ge(2).to(at::kDouble).mul_(kMomentum));
  for (const at::Tensor& each : accumulators) {
    each.zero_();
  }
}

void commit_moments(at::TensorList accumulators, at::TensorList buffers) {
  if (!buffers[0].is_cpu()) {
    commit_moments_on_device(accumulators, buffers);
    return;
  }
  const double count = *accumulators[2].data_ptr<double>();
  if (count < 2) {
    return;  // no sample came here in this step
  }
  const double* sum = accumulators[0].data_ptr<double>();
  const double* squares = accumulators[1].data_ptr<double>();
  Channels mean(static_cast<std::size_t>(buffers[0].numel()));
  Channels variance(mean.size());
  for (std::size_t c = 0; c < mean.size(); ++c) {
    mean[c] = sum[c] / count;
    variance[c] = std::max(0.0, squares[c] / count - mean[c] * mean[c]);
  }
  internal::with_float_type(buffers[0].scalar_type(), [&](auto zero) {
    move_buffers<decltype(zero)>(buffers, count, mean.data(), variance);
  });
  for (const at::Tensor& each : accumulators) {
    each.zero_();
  }
}

// Replaces the mean and the biased variance, which are float64 on the host, by those of all
// replicas. Returns their number of values per channel.
double share_moments(const at::Tensor& input, const at::Tensor& mean, const at::Tensor& variance) {
  const auto [of_all, squares, count] = moments_over_replicas(input, mean, variance);
  mean.copy_(of_all);
  variance.copy_(squares.div(count));
  return *count.data_ptr<double>();
}

Tensors shared_batch_norm_on_device(const KernelCall& call, const at::Tensor& input) {
  const auto [own_mean, own_variance] = at::batch_norm_update_stats(input, {}, {}, 0);
  const auto [mean_on_host, squares, counts] = moments_over_replicas(input, own_mean, own_variance);
  const double count = *counts.data_ptr<double>();
  check_values(call.layer, count);
  const at::Tensor moments =
      on_device(at::stack({mean_on_host, squares.div(count)}), input.device());
  note_moments_on_device(call.context, count, moments[0], moments[1]);
  const at::Tensor mean = moments[0].type_as(own_mean);
  const at::Tensor variance = moments[1].type_as(own_mean);
  return {std::get<0>(at::native_batch_norm(input, call.tensor(1), call.tensor(2), mean, variance,
                                            /*training=*/false, kMomentum, kEpsilon)),
          at::stack({mean, variance.add(kEpsilon).rsqrt_()})};
}

// On devices by libtorch's own kernels.
Tensors batch_norm_on_device(const KernelCall& call, const at::Tensor& input) {
  const LayerContext& context = call.context;
  if (context.training && has_sync_batch_norm_guard()) {
    return shared_batch_norm_on_device(call, input);
  }
  at::Tensor running_mean;
  at::Tensor running_var;
  if (context.training) {
    check_values(call.layer, static_cast<double>(norm_shape_of(input).values()));
  } else {
    running_mean = context.buffers[0];
    running_var = context.buffers[1];
  }
  auto [out, mean, inverse] =
      at::native_batch_norm(input, call.tensor(1), call.tensor(2), running_mean, running_var,
                            context.training, kMomentum, kEpsilon);
  if (context.training) {
    note_moments_on_device(context, static_cast<double>(norm_shape_of(input).values()),
                           mean.to(at::kDouble), inverse.to(at::kDouble).pow(-2).sub_(kEpsilon));
    return {std::move(out), at::stack({mean, inverse})};
  }
  return {std::move(out), at::Tensor()};
}

// Returns the output and the statistics [2, channels]: the mean, and one over the deviation. It
// reads or updates the buffers or accumulators of the context.
Tensors batch_norm_kernel(const KernelCall& call) {
  const LayerContext& context = call.context;
  const at::Tensor& input = call.tensor(0);
  if (!input.is_cpu()) {
    return batch_norm_on_device(call, input);
  }
  const NormShape shape = norm_shape_of(input);
  at::Tensor out = at::empty(input.sizes(), input.options());
  at::Tensor statistics = at::empty({2, shape.channels}, input.options().dtype(at::kDouble));
  double* mean = row(statistics, 0);
  double* inverse = row(statistics, 1);
  internal::with_float_type(input.scalar_type(), [&](auto zero) {
    using T = decltype(zero);
    if (context.training && shape.values() > 0) {
      Channels variance(static_cast<std::size_t>(shape.channels));
      internal::channel_moments(shape, input.data_ptr<T>(), mean, variance.data());
      const double count =
          has_sync_batch_norm_guard()
              ? share_moments(input, statistics[0],
                              at::from_blob(variance.data(), {shape.channels}, at::kDouble))
              : static_cast<double>(shape.values());
      check_values(call.layer, count);
      note_moments(context, count, mean, variance);
      invert(variance, inverse);
    } else {
      const Channels running_mean = to_channels<T>(context.buffers[0]);
      std::copy(running_mean.begin(), running_mean.end(), mean);
      invert(to_channels<T>(context.buffers[1]), inverse);
    }
    Channels scale = to_channels<T>(call.tensor(1));
    for (std::size_t c = 0; c < scale.size(); ++c) {
      scale[c] *= inverse[c];
    }
    const Channels shift = to_channels<T>(call.tensor(2));
    internal::scale_channels(shape, input.data_ptr<T>(), mean, scale.data(), shift.data(),
                             out.data_ptr<T>());
  });
  return {std::move(out), std::move(statistics)};
}

Tensors batch_norm_backward_on_device(const KernelCall& call) {
  const BatchNormBackward pass{call.tensor(0), call.tensor(1), call.tensor(3), call.tensor(2)[0],
                               call.tensor(2)[1]};
  const bool is_shared = has_sync_batch_norm_guard();
  auto [back, weight_gradient, bias_gradient] = at::native_batch_norm_backward(
      pass.gradient, pass.input, pass.weight, {}, {}, pass.mean, pass.inverse, /*train=*/true,
      kEpsilon, {call.needs_output(0) && !is_shared, true, true});
  if (call.needs_output(0) && is_shared) {
    back = input_gradient_over_replicas(pass, weight_gradient, bias_gradient);
  }
  return {std::move(back), at::stack({bias_gradient, weight_gradient})};
}

// Returns the gradient of the input, and those of bias and weight as [2, channels]: they are the
// sums that the first needs.
Tensors batch_norm_backward_kernel(const KernelCall& call) {
  const at::Tensor& grad = call.tensor(0);
  if (!grad.is_cpu()) {
    return batch_norm_backward_on_device(call);
  }
  const at::Tensor& input = call.tensor(1);
  const at::Tensor& statistics = call.tensor(2);
  const NormShape shape = norm_shape_of(input);
  at::Tensor sums = at::empty({2, shape.channels}, statistics.options());
  const double* mean = row(statistics, 0);
  const double* inverse = row(statistics, 1);
  double* sum = row(sums, 0);
  double* product = row(sums, 1);
  at::Tensor back;
  internal::with_float_type(input.scalar_type(), [&](auto zero) {
    using T = decltype(zero);
    internal::channel_products(shape, grad.data_ptr<T>(), input.data_ptr<T>(), mean, sum, product);
    for (int64_t c = 0; c < shape.channels; ++c) {
      product[c] *= inverse[c];  // now the sum of grad times the normalized input
    }
    if (!call.needs_output(0)) {
      return;
    }
    // dx = w / s * (g - mean(g) - xhat * mean(g xhat)), xhat = (x - mean) / s
    auto count = static_cast<double>(std::max<int64_t>(1, shape.values()));
    at::Tensor totals = sums;  // the returned ones stay this replica's
    if (has_sync_batch_norm_guard()) {
      const auto [of_weight, of_bias, counts] = gradients_over_replicas(input, sums[1], sums[0]);
      totals = at::stack({of_bias, of_weight});
      count = *counts.data_ptr<double>();
    }
    Channels of_grad = to_channels<T>(call.tensor(3));
    Channels of_in(of_grad.size());
    Channels rest(of_grad.size());
    for (std::size_t c = 0; c < of_grad.size(); ++c) {
      of_grad[c] *= inverse[c];
      of_in[c] = -of_grad[c] * inverse[c] * row(totals, 1)[c] / count;
      rest[c] = -of_grad[c] * row(totals, 0)[c] / count;
    }
    back = at::empty(input.sizes(), input.options());
    internal::combine_channels(shape, grad.data_ptr<T>(), input.data_ptr<T>(),
                               {mean, of_grad.data(), of_in.data(), rest.data()},
                               back.data_ptr<T>());
  });
  return {std::move(back), std::move(sums)};
}

// All their tensors are contiguous.
const InternalOperator kBatchNormOperator(
    "millrace::batch_norm(Tensor input, Tensor weight, Tensor bias) -> (Tensor, Tensor)",
    &batch_norm_kernel);
const InternalOperator kBatchNormBackwardOperator(
    "millrace::batch_norm_backward(Tensor grad, Tensor input, Tensor statistics, Tensor weight) "
    "-> (Tensor, Tensor)",
    &batch_norm_backward_kernel);

LayerGraphs batch_norm_graphs(std::size_t /*num_inputs*/) {
  internal::LayerBuilder g(2);
  const GraphValue x = g.forward("aten::contiguous", {g.input});
  const GraphValues y = g.forward.call("millrace::batch_norm", {x, g.weight(0), g.weight(1)}, 2);
  const GraphValues back =
      g.backward.call("millrace::batch_norm_backward", {g.gradient, x, y[1], g.weight(0)}, 2);
  const GraphValue both = g.backward_weight("aten::type_as", {back[1], g.graphs.sums[0]});
  return g.finish(y[0], back[0],
                  {g.backward_weight("aten::select.int", {both, 0, 1}),
                   g.backward_weight("aten::select.int", {both, 0, 0})});
}

}  // namespace

LayerPtr batch_norm2d(std::string name, int64_t channels) {
  if (channels < 1) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("layer \"{}\" (batch_norm2d): channels must be at least 1, found {}",
                            name, channels));
  }
  LayerDefinition layer{.name = std::move(name), .kind = "batch_norm2d", .mixes_samples = true};
  layer.parameters = {{"weight", {channels}, 0, 1}, {"bias", {channels}, 0, 0}};
  layer.buffers = {{"running_mean", {channels}, 0}, {"running_var", {channels}, 1}};
  layer.accumulators = {{"sum", {channels}}, {"squares", {channels}}, {"count", {1}}};
  layer.outputs = [channels](const Layer& self, const TensorSpecs& inputs) {
    const TensorSpec& input = internal::float_input(self, inputs);
    if (input.sample_shape.size() != 3 || input.sample_shape[0] != channels) {
      internal::refuse_input(self, fmt::format("[{}, height, width]", channels), input);
    }
    return inputs;
  };
  layer.flops = &internal::flop_per_element;
  layer.graphs = &batch_norm_graphs;
  layer.commit = &commit_moments;
  return make_graph_layer(std::move(layer));
}

}  // namespace millrace
