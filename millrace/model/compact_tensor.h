// Tensors as the matrices of kernels/compact.h. Private to `model`. See also quantized_matrix.h.
#pragma once

#include <ATen/core/Tensor.h>

#include <optional>

#include "millrace/model/kernels/compact.h"

namespace millrace::internal {

inline bool is_16_bit_float(at::ScalarType dtype) {
  return dtype == at::kBFloat16 || dtype == at::kHalf;
}

inline bool has_float_format(at::ScalarType dtype) {
  return dtype == at::kFloat || is_16_bit_float(dtype);
}

// Returns kFloat32 for every dtype that does not have 16 bits.
inline kernels::FloatFormat float_format(at::ScalarType dtype) {
  using enum kernels::FloatFormat;
  return dtype == at::kHalf ? kFloat16 : dtype == at::kBFloat16 ? kBfloat16 : kFloat32;
}

// Returns nothing unless it is a 16-bit matrix in host memory, with contiguous rows or columns.
std::optional<kernels::CompactMatrix> compact_matrix_of(const at::Tensor& tensor);

// Returns the values in float32.
at::Tensor decode_matrix(const kernels::CompactMatrix& matrix, int64_t rows, int64_t columns);

}  // namespace millrace::internal
