// Matrices that products read in 16, 8 or 4 bits (kernels/compact.h). Private to `model`.
//
// A quantized matrix is a tensor of the original's shape with one of libtorch's opaque dtypes. Of
// libtorch's operators it supports only t().
#pragma once

#include <ATen/core/Tensor.h>

#include <array>
#include <optional>
#include <utility>

#include "millrace/kernels/compact.h"

namespace millrace::internal {

inline constexpr at::ScalarType kInt8Dtype = at::ScalarType::Bits8;
inline constexpr at::ScalarType kNf4Dtype = at::ScalarType::Bits4x2;
// By their names in a manifest.
inline constexpr std::array kQuantizedDtypes = {std::pair("int8", kInt8Dtype),
                                                std::pair("nf4", kNf4Dtype)};

inline bool is_quantized_dtype(at::ScalarType dtype) {
  return dtype == kInt8Dtype || dtype == kNf4Dtype;
}
inline bool is_16_bit_float(at::ScalarType dtype) {
  return dtype == at::kBFloat16 || dtype == at::kHalf;
}

// Of a quantized or 16-bit dtype.
kernels::CompactFormat compact_format_of(at::ScalarType dtype);

// Whether it is a floating-point matrix, with at least a block in each direction.
bool can_quantize(const at::Tensor& tensor);
// A mapped matrix is read in chunks, and does not stay resident.
at::Tensor quantize_matrix(const at::Tensor& matrix, at::ScalarType dtype);

// Nothing unless it is such a matrix in host memory, with contiguous rows or columns.
std::optional<kernels::CompactMatrix> compact_matrix_of(const at::Tensor& tensor);

// In float32.
at::Tensor decode_matrix(const kernels::CompactMatrix& matrix, int64_t rows, int64_t columns);
// Any floating-point or quantized tensor in another floating-point dtype.
at::Tensor decode_tensor(const at::Tensor& tensor, at::ScalarType dtype);

}  // namespace millrace::internal
