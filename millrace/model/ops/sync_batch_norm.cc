#include "millrace/model/ops/sync_batch_norm.h"

#include <ATen/OpMathType.h>
#include <ATen/ops/_native_batch_norm_legit.h>
#include <ATen/ops/batch_norm_update_stats.h>
#include <ATen/ops/empty.h>
#include <ATen/ops/native_batch_norm.h>
#include <ATen/ops/native_batch_norm_backward.h>
#include <ATen/ops/stack.h>

#include <array>
#include <tuple>
#include <utility>

#include "millrace/model/device/copies.h"
#include "millrace/model/internal/norm_kernels.h"
#include "millrace/model/ir/operator_table.h"
#include "millrace/model/ops/cpu/tensors.h"

namespace millrace {
namespace {

thread_local SyncBatchNormGuard::AllGather gather_from_replicas;

// 16-bit tensors are normalized in float32.
at::Tensor in_math_dtype(const at::Tensor& tensor) {
  return tensor.defined() ? tensor.to(at::toOpMathType(tensor.scalar_type())) : tensor;
}

// Converts a tensor to the input's dtype and device, without waiting for the copy.
at::Tensor beside_input(const at::Tensor& input, const at::Tensor& tensor) {
  return on_device(tensor.to(input.scalar_type()), input.device());
}

template <typename Tuple>
Tensors tensors_of_tuple(const Tuple& results) {
  return std::apply([](const auto&... each) { return Tensors{each...}; }, results);
}

// Gathers `first`, `second` and the number of values per channel, as float64 [replicas, channels].
std::array<at::Tensor, 3> gather_channels(const at::Tensor& input, const at::Tensor& first,
                                          const at::Tensor& second) {
  const at::Tensor own = at::empty({3, input.size(1)}, at::kDouble);
  const Download firsts = start_download(first);
  own[1].copy_(start_download(second).get());
  own[0].copy_(firsts.host);
  own[2].fill_(input.numel() / input.size(1));
  const at::Tensor all = at::stack(gather_from_replicas(own), 1);
  return {all[0], all[1], all[2]};
}

// The mean and the biased variance of each channel.
std::tuple<at::Tensor, at::Tensor> local_moments(const KernelCall& call, const at::Tensor& input) {
  constexpr int64_t kLeastPlane = 16;  // Millrace's kernel vectorizes within a plane
  const internal::NormShape shape{input.size(0), input.size(1), input[0][0].numel()};
  if (!runs_own_kernels(call.context) || input.scalar_type() != at::kFloat ||
      !input.is_contiguous() || shape.plane < kLeastPlane) {
    return at::batch_norm_update_stats(input, {}, {}, 0);
  }
  const at::Tensor moments = at::empty({2, shape.channels}, at::kDouble);
  internal::channel_moments(shape, input.const_data_ptr<float>(), moments[0].data_ptr<double>(),
                            moments[1].data_ptr<double>());
  return {moments[0], moments[1]};
}

// (input - mean) * scale + shift by channel, in one pass. `shift` may be undefined.
at::Tensor affine_by_channel(const at::Tensor& input, const at::Tensor& mean,
                             const at::Tensor& scale, const at::Tensor& shift) {
  const auto checked = [&input](const at::Tensor& each) {
    return each.defined() ? beside_input(input, each).reshape({input.size(1)}) : each;
  };
  return std::get<0>(at::native_batch_norm(input, checked(scale), checked(shift), checked(mean),
                                           input.new_zeros({input.size(1)}), /*training=*/false,
                                           /*momentum=*/0, /*eps=*/1));
}

// The output, the mean, the inverse standard deviation and the unbiased variance.
Tensors normalize_over_replicas(const KernelCall& call, double epsilon) {
  const at::Tensor input = in_math_dtype(call.tensor(0));
  const auto [own_mean, own_variance] = local_moments(call, input);
  const auto [mean, squares, count] = moments_over_replicas(input, own_mean, own_variance);
  const at::Tensor inverse = beside_input(input, squares.div(count).add_(epsilon).rsqrt_());
  const at::Tensor weight = internal::tensor_or_undefined(call.arguments[1]);
  const at::Tensor output =
      affine_by_channel(input, mean, weight.defined() ? inverse.mul(weight) : inverse,
                        internal::tensor_or_undefined(call.arguments[2]));
  return {output.type_as(call.tensor(0)), beside_input(input, mean), inverse,
          beside_input(input, squares.div(count.sub(1)))};
}

Tensors sync_batch_norm_kernel(const KernelCall& call) {
  const double momentum = call.arguments[6].toDouble();
  const double epsilon = call.arguments[7].toDouble();
  if (!batch_norm_spans_replicas(call.tensor(0))) {
    return tensors_of_tuple(at::_native_batch_norm_legit_functional(
        call.tensor(0), internal::tensor_or_undefined(call.arguments[1]),
        internal::tensor_or_undefined(call.arguments[2]), call.tensor(3), call.tensor(4),
        /*training=*/true, momentum, epsilon));
  }
  const auto updated = [momentum](const at::Tensor& running, const at::Tensor& current) {
    return current.mul(momentum).add_(running, 1 - momentum).type_as(running);
  };
  const Tensors results = normalize_over_replicas(call, epsilon);
  return {results[0], results[1], results[2], updated(call.tensor(3), results[1]),
          updated(call.tensor(4), results[3])};
}

Tensors sync_batch_norm_no_stats_kernel(const KernelCall& call) {
  const double epsilon = call.arguments[5].toDouble();
  if (!batch_norm_spans_replicas(call.tensor(0))) {
    return tensors_of_tuple(at::_native_batch_norm_legit(
        call.tensor(0), internal::tensor_or_undefined(call.arguments[1]),
        internal::tensor_or_undefined(call.arguments[2]),
        /*training=*/true, /*momentum=*/0, epsilon));
  }
  Tensors results = normalize_over_replicas(call, epsilon);
  results.pop_back();
  return results;
}

// The gradients of weight and bias stay this replica's sums, like those of any other layer.
Tensors sync_batch_norm_backward_kernel(const KernelCall& call) {
  const at::Tensor weight = internal::tensor_or_undefined(call.arguments[2]);
  const at::Tensor mean = internal::tensor_or_undefined(call.arguments[5]);
  const at::Tensor inverse = internal::tensor_or_undefined(call.arguments[6]);
  const double epsilon = call.arguments[8].toDouble();
  const auto wanted = call.arguments[9].to<std::array<bool, 3>>();
  if (!batch_norm_spans_replicas(call.tensor(1))) {
    return tensors_of_tuple(at::native_batch_norm_backward(
        call.tensor(0), call.tensor(1), weight, {}, {}, mean, inverse, true, epsilon, wanted));
  }
  const at::Tensor input = in_math_dtype(call.tensor(1));
  const at::Tensor gradient = in_math_dtype(call.tensor(0));
  const at::Tensor gain = weight.defined() ? in_math_dtype(weight) : input.new_ones(input.size(1));
  auto [of_input, of_weight, of_bias] = at::native_batch_norm_backward(
      gradient, input, gain, {}, {}, mean, inverse, true, epsilon, {false, true, true});
  if (wanted[0]) {
    of_input =
        input_gradient_over_replicas({gradient, input, gain, mean, inverse}, of_weight, of_bias)
            .type_as(call.tensor(1));
  }
  const at::Tensor& like = weight.defined() ? weight : call.tensor(1);
  return {of_input, of_weight.type_as(like), of_bias.type_as(like)};
}

const InternalOperator kSyncBatchNormOperator(
    "millrace::sync_batch_norm(Tensor input, Tensor? weight, Tensor? bias, Tensor running_mean, "
    "Tensor running_var, bool training, float momentum, float eps) "
    "-> (Tensor, Tensor, Tensor, Tensor, Tensor)",
    &sync_batch_norm_kernel);
const InternalOperator kSyncBatchNormNoStatsOperator(
    "millrace::sync_batch_norm_no_stats(Tensor input, Tensor? weight, Tensor? bias, bool training, "
    "float momentum, float eps) -> (Tensor, Tensor, Tensor)",
    &sync_batch_norm_no_stats_kernel);
const InternalOperator kSyncBatchNormBackwardOperator(
    "millrace::sync_batch_norm_backward(Tensor grad_out, Tensor input, Tensor? weight, "
    "Tensor? running_mean, Tensor? running_var, Tensor? save_mean, Tensor? save_invstd, "
    "bool train, float eps, bool[3] output_mask) -> (Tensor, Tensor, Tensor)",
    &sync_batch_norm_backward_kernel);

}  // namespace

SyncBatchNormGuard::SyncBatchNormGuard(AllGather all_gather) {
  MILLRACE_CHECK(!gather_from_replicas, "batch norm guards do not nest");
  gather_from_replicas = std::move(all_gather);
}

SyncBatchNormGuard::~SyncBatchNormGuard() { gather_from_replicas = nullptr; }

bool has_sync_batch_norm_guard() { return gather_from_replicas != nullptr; }

bool batch_norm_spans_replicas(const at::Tensor& input) {
  return gather_from_replicas && input.dim() > 1 && input.size(0) > 1 && input.numel() > 0;
}

Tensors gather_batch_norm_sums(const at::Tensor& own) { return gather_from_replicas(own); }

// Replicas exchange moments about their own means, so a large mean costs no digits.
std::array<at::Tensor, 3> moments_over_replicas(const at::Tensor& input, const at::Tensor& mean,
                                                const at::Tensor& variance) {
  const auto [means, variances, counts] = gather_channels(input, mean, variance);
  const at::Tensor count = counts.sum(0);
  const at::Tensor of_all = means.mul(counts).sum(0).div_(count);
  return {of_all, means.sub(of_all).square_().add_(variances).mul_(counts).sum(0), count};
}

std::array<at::Tensor, 3> gradients_over_replicas(const at::Tensor& input,
                                                  const at::Tensor& of_weight,
                                                  const at::Tensor& of_bias) {
  const auto [products, sums, counts] = gather_channels(input, of_weight, of_bias);
  return {products.sum(0), sums.sum(0), counts.sum(0)};
}

at::Tensor input_gradient_over_replicas(const BatchNormBackward& pass, const at::Tensor& of_weight,
                                        const at::Tensor& of_bias) {
  const at::Tensor input = in_math_dtype(pass.input);
  const auto [product, sum, count] = gradients_over_replicas(input, of_weight, of_bias);
  const at::Tensor divisor = count.neg();
  const at::Tensor scale = pass.inverse.mul(pass.weight);
  const auto term = [&](const at::Tensor& total) {
    return beside_input(input, total.div(divisor)).mul_(scale);
  };
  std::vector<int64_t> by_channel(input.dim(), 1);
  by_channel[1] = -1;
  return affine_by_channel(input, pass.mean, term(product).mul_(pass.inverse), term(sum))
      .addcmul_(in_math_dtype(pass.gradient), scale.view(by_channel))
      .type_as(pass.input);
}

}  // namespace millrace
