#include "millrace/methods/tune/torch/library_kernel.h"

#include <ATen/core/Tensor.h>
#include <ATen/ops/convolution.h>
#include <ATen/ops/convolution_backward.h>
#include <ATen/ops/from_blob.h>
#include <ATen/ops/mm.h>

#include <array>
#include <optional>

#include "millrace/model/kernels/tuned.h"

namespace millrace::cli {
namespace {

at::Tensor borrowed_floats(const float* data, at::IntArrayRef sizes) {
  return at::from_blob(const_cast<float*>(data), sizes, at::TensorOptions(at::kFloat));
}

at::Tensor borrowed_matrix(const float* data, int64_t rows, int64_t columns, bool transposed) {
  return transposed ? borrowed_floats(data, {columns, rows}).t()
                    : borrowed_floats(data, {rows, columns});
}

at::Tensor libtorch_product(const kernels::MatmulTask& task, const tune::TaskOperands& x) {
  const auto [rows, columns, depth] = task.size;
  const at::Tensor left = borrowed_matrix(x.first, rows, depth, task.left_transposed);
  const at::Tensor right = borrowed_matrix(x.second, depth, columns, task.right_transposed);
  at::Tensor out = borrowed_matrix(x.output, rows, columns, /*transposed=*/false);
  if (task.accumulates) {
    out.addmm_(left, right);
  } else {
    at::mm_out(out, left, right);
  }
  return out;
}

at::Tensor libtorch_convolution(const kernels::ConvTask& task, const tune::TaskOperands& x) {
  const kernels::ConvShape& s = task.shape;
  const bool to_input = task.pass == TunedOperator::kConvInputGradient;
  const bool to_weight = task.pass == TunedOperator::kConvWeightGradient;
  // The array whose gradient is wanted gives only its shape.
  const at::Tensor input = borrowed_floats(to_input ? x.output : x.first,
                                           {s.batch, s.in_channels, s.height.size, s.width.size});
  const at::Tensor weight =
      borrowed_floats(to_weight ? x.output : x.second,
                      {s.out_channels, s.in_channels, s.height.kernel, s.width.kernel});
  const std::array<int64_t, 2> stride = {s.height.stride, s.width.stride};
  const std::array<int64_t, 2> padding = {s.height.padding, s.width.padding};
  const std::array<int64_t, 2> dilation = {s.height.dilation, s.width.dilation};
  const std::array<int64_t, 2> output_padding = {0, 0};
  if (!to_input && !to_weight) {
    return at::convolution(input, weight, std::nullopt, stride, padding, dilation,
                           /*transposed=*/false, output_padding, /*groups=*/1);
  }
  const at::Tensor gradient = borrowed_floats(
      to_input ? x.first : x.second, {s.batch, s.out_channels, s.height.out(), s.width.out()});
  const auto results = at::convolution_backward(
      gradient, input, weight, std::nullopt, stride, padding, dilation, /*transposed=*/false,
      output_padding, /*groups=*/1, {to_input, to_weight, false});
  return to_input ? std::get<0>(results) : std::get<1>(results);
}

}  // namespace

tune::LibraryKernel libtorch_kernel() {
  return [result = at::Tensor()](const KernelTask& task, const tune::TaskOperands& x) mutable {
    result = (task.op == TunedOperator::kMatmul ? libtorch_product(kernels::matmul_task(task), x)
                                                : libtorch_convolution(kernels::conv_task(task), x))
                 .contiguous();
    return result.const_data_ptr<float>();
  };
}

}  // namespace millrace::cli
