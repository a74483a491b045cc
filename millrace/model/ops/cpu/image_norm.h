// Batch norm or group norm, a residual and an activation as one operator. Private to `model`.
//
//   millrace::image_norm(NORM, momentum, residual)
//       -> (output, mean, inverse deviation, new running mean, new running variance, saved)
//   millrace::image_norm_backward(NORM, saved, gradient, mean, inverse deviation, output, mask)
//       -> the gradients of input, weight, bias and the activation's operand
//   millrace::image_norm_output(NORM, saved) -> the output again, of an activation without residual
//
// NORM stands for the members of ImageNorm. The backward operator takes the output only after a
// residual. The kernels run on channels-last float32, where `saved` is a few numbers per channel,
// in one dimension. Other inputs get the separate operators, and `saved` is what the activation
// needs.
#pragma once

#include "millrace/model/ir/operator_table.h"
#include "millrace/model/kernels/channel_norm.h"

namespace millrace::internal {

enum class ImageNormKind { kBatch, kRunning, kGroup };  // where the statistics come from

struct ImageNorm {
  static constexpr std::size_t kArguments = 11;  // the activation is three

  explicit ImageNorm(const KernelCall& call);

  const at::Tensor& input;
  at::Tensor weight;  // these four may be undefined
  at::Tensor bias;
  at::Tensor running_mean;
  at::Tensor running_variance;
  ImageNormKind kind;
  int64_t groups;
  double epsilon;
  kernels::NormActivationKind activation;
  double low;
  double high;
};

// The three operators as the separate ones that they replace.
Tensors unfused_image_norm(const KernelCall& call);
Tensors unfused_image_norm_backward(const KernelCall& call);
at::Tensor unfused_activation(const ImageNorm& norm, const at::Tensor& operand);

}  // namespace millrace::internal
