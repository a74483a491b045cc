// Between tensors and the plain arrays of millrace/kernels. Private to `model`.
#pragma once

#include <ATen/core/Tensor.h>
#include <ATen/core/ivalue.h>

#include <type_traits>

#include "millrace/kernels/attention.h"
#include "millrace/kernels/matmul.h"

namespace millrace::internal {

// Whether a kernel can read it: float32 in host memory, with elements.
inline bool is_cpu_float(const at::Tensor& tensor) {
  return tensor.defined() && tensor.is_cpu() && tensor.scalar_type() == at::kFloat &&
         tensor.layout() == at::kStrided && !tensor.is_neg() && tensor.numel() > 0;
}
inline bool is_cpu_float(const at::Tensor& tensor, int64_t dims) {
  return is_cpu_float(tensor) && tensor.dim() == dims;
}

// Reads an optional argument. None becomes an undefined tensor.
inline at::Tensor tensor_or_undefined(const c10::IValue& argument) {
  return argument.isTensor() ? argument.toTensor() : at::Tensor();
}

inline const float* floats_or_null(const at::Tensor& tensor) {
  return tensor.defined() ? tensor.const_data_ptr<float>() : nullptr;
}

// Views the last two dimensions as a matrix.
inline kernels::MatrixView matrix_of(const at::Tensor& tensor) {
  return {tensor.const_data_ptr<float>(), tensor.stride(-2),
          tensor.size(-1) == 1 ? 1 : tensor.stride(-1)};
}

// Views a tensor of four dimensions. The result has no data if it is undefined.
template <typename Element>
kernels::Heads<Element> heads_of(const at::Tensor& tensor) {
  if (!tensor.defined()) {
    return {};
  }
  return {tensor.data_ptr<std::remove_const_t<Element>>(), tensor.stride(0), tensor.stride(1),
          tensor.stride(2)};
}

}  // namespace millrace::internal
