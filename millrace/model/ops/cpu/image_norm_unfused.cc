#include <ATen/ops/empty.h>
#include <ATen/ops/gelu.h>
#include <ATen/ops/gelu_backward.h>
#include <ATen/ops/hardswish.h>
#include <ATen/ops/hardswish_backward.h>
#include <ATen/ops/hardtanh.h>
#include <ATen/ops/hardtanh_backward.h>
#include <ATen/ops/leaky_relu.h>
#include <ATen/ops/leaky_relu_backward.h>
#include <ATen/ops/silu.h>
#include <ATen/ops/silu_backward.h>
#include <ATen/ops/threshold_backward.h>
#include <c10/util/accumulate.h>

#include <map>
#include <string>

#include "millrace/model/ops/cpu/image_norm.h"
#include "millrace/model/ops/cpu/tensors.h"

namespace millrace::internal {
namespace {

Tensors call_separate_norm(const KernelCall& call, const std::string& name,
                           torch::jit::Stack stack) {
  thread_local std::map<std::string, GraphOperator> known;
  if (!known.contains(name)) {
    known[name] = find_graph_operator(name);
  }
  const GraphOperator& op = known.at(name);
  if (op.kernel != nullptr) {
    return op.kernel({call.context, call.layer, stack, call.outputs});
  }
  op.dispatch(stack);
  Tensors results;
  for (const c10::IValue& result : stack) {
    results.push_back(tensor_or_undefined(result));
  }
  return results;
}

int64_t pixels_per_sample(const at::Tensor& image) {
  return c10::multiply_integers(image.sizes().slice(2));
}

Tensors separate_norm(const KernelCall& call, const ImageNorm& norm) {
  const at::Tensor& x = norm.input;
  const c10::IValue& momentum = call.arguments[ImageNorm::kArguments];
  if (norm.kind == ImageNormKind::kGroup) {
    return call_separate_norm(call, "aten::native_group_norm",
                              {x.contiguous(), norm.weight, norm.bias, x.size(0), x.size(1),
                               pixels_per_sample(x), norm.groups, norm.epsilon});
  }
  if (norm.kind == ImageNormKind::kRunning) {
    return call_separate_norm(call, "aten::_native_batch_norm_legit_no_training",
                              {x, norm.weight, norm.bias, norm.running_mean, norm.running_variance,
                               momentum, norm.epsilon});
  }
  if (!norm.running_mean.defined()) {
    return call_separate_norm(call, "millrace::sync_batch_norm_no_stats",
                              {x, norm.weight, norm.bias, true, momentum, norm.epsilon});
  }
  return call_separate_norm(call, "millrace::sync_batch_norm",
                            {x, norm.weight, norm.bias, norm.running_mean, norm.running_variance,
                             true, momentum, norm.epsilon});
}

at::Tensor unfused_activation_gradient(const ImageNorm& norm, const at::Tensor& gradient,
                                       const at::Tensor& operand) {
  switch (norm.activation) {
    case kernels::NormActivationKind::kNone:
      break;
    case kernels::NormActivationKind::kRelu:
      return at::threshold_backward(gradient, operand, 0);
    case kernels::NormActivationKind::kHardtanh:
      return at::hardtanh_backward(gradient, operand, norm.low, norm.high);
    case kernels::NormActivationKind::kLeakyRelu:
      return at::leaky_relu_backward(gradient, operand, norm.low, /*self_is_result=*/false);
    case kernels::NormActivationKind::kHardswish:
      return at::hardswish_backward(gradient, operand);
    case kernels::NormActivationKind::kSilu:
      return at::silu_backward(gradient, operand);
    case kernels::NormActivationKind::kGelu:
      return at::gelu_backward(gradient, operand);
  }
  return gradient;
}

}  // namespace

at::Tensor unfused_activation(const ImageNorm& norm, const at::Tensor& operand) {
  switch (norm.activation) {
    case kernels::NormActivationKind::kNone:
      break;
    case kernels::NormActivationKind::kRelu:
      return operand.relu();
    case kernels::NormActivationKind::kHardtanh:
      return at::hardtanh(operand, norm.low, norm.high);
    case kernels::NormActivationKind::kLeakyRelu:
      return at::leaky_relu(operand, norm.low);
    case kernels::NormActivationKind::kHardswish:
      return at::hardswish(operand);
    case kernels::NormActivationKind::kSilu:
      return at::silu(operand);
    case kernels::NormActivationKind::kGelu:
      return at::gelu(operand);
  }
  return operand;
}

Tensors unfused_image_norm(const KernelCall& call) {
  const ImageNorm norm(call);
  const at::Tensor residual = tensor_or_undefined(call.arguments[ImageNorm::kArguments + 1]);
  Tensors results = separate_norm(call, norm);
  const at::Tensor operand = residual.defined() ? results[0].add(residual) : results[0];
  results.resize(6);
  results[0] = unfused_activation(norm, operand);
  if (residual.defined() || norm.activation == kernels::NormActivationKind::kNone) {
    results[5] = at::empty({0, 0});
  } else {
    results[5] = norm.activation == kernels::NormActivationKind::kRelu ? results[0] : operand;
  }
  return results;
}

Tensors unfused_image_norm_backward(const KernelCall& call) {
  const ImageNorm norm(call);
  const at::Tensor& x = norm.input;
  const c10::IValue* rest = &call.arguments[ImageNorm::kArguments];
  const at::Tensor inner = unfused_activation_gradient(
      norm, rest[1].toTensor(), (rest[4].isNone() ? rest[0] : rest[4]).toTensor());
  const bool trains = norm.kind == ImageNormKind::kBatch;
  Tensors results =
      norm.kind == ImageNormKind::kGroup
          ? call_separate_norm(call, "aten::native_group_norm_backward",
                               {inner.contiguous(), x.contiguous(), rest[2], rest[3], norm.weight,
                                x.size(0), x.size(1), pixels_per_sample(x), norm.groups, rest[5]})
          : call_separate_norm(
                call,
                trains ? "millrace::sync_batch_norm_backward" : "aten::native_batch_norm_backward",
                {inner, x, norm.weight, norm.running_mean, norm.running_variance, rest[2], rest[3],
                 trains, norm.epsilon, rest[5]});
  results.push_back(inner);
  return results;
}

}  // namespace millrace::internal
