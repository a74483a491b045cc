// Between tensors and the plain arrays of model/kernels. Private to `model`.
#pragma once

#include <ATen/core/Tensor.h>
#include <ATen/core/ivalue.h>

#include <type_traits>

#include "millrace/model/compact_tensor.h"
#include "millrace/model/kernels/attention.h"
#include "millrace/model/kernels/float_format.h"
#include "millrace/model/kernels/matmul.h"

namespace millrace::internal {

// Whether it is an array in host memory, with elements.
inline bool is_cpu_array(const at::Tensor& tensor) {
  return tensor.defined() && tensor.is_cpu() && tensor.layout() == at::kStrided &&
         !tensor.is_neg() && tensor.numel() > 0;
}
// Whether it is one in any kernels::FloatFormat.
inline bool is_cpu_float_or_half(const at::Tensor& tensor) {
  return is_cpu_array(tensor) && has_float_format(tensor.scalar_type());
}
// Whether it is one in float32.
inline bool is_cpu_float(const at::Tensor& tensor) {
  return is_cpu_array(tensor) && tensor.scalar_type() == at::kFloat;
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
  kernels::Heads<Element> heads{nullptr, tensor.stride(0), tensor.stride(1), tensor.stride(2)};
  if constexpr (std::is_void_v<Element>) {
    heads.data = tensor.data_ptr();
  } else {
    heads.data = tensor.data_ptr<std::remove_const_t<Element>>();
  }
  return heads;
}

}  // namespace millrace::internal
