// Neighbour aggregation: the product of a sparse matrix, in compressed rows, with a dense one.
#pragma once

#include <cstdint>

#include "millrace/model/kernels/kernel.h"

namespace millrace::kernels {

// out[r] = addend_scale addend[r] + self_weights[r] input[r] + sum of weights[e] input[columns[e]]
// over e in [offsets[r], offsets[r + 1]), added in this order. Rows are contiguous.
template <typename T>
struct Aggregation {
  int64_t rows = 0;
  int64_t width = 0;
  const int64_t* offsets = nullptr;
  const int32_t* columns = nullptr;
  const T* weights = nullptr;
  const T* self_weights = nullptr;
  int64_t self_rows = 0;  // only the first so many rows have that term
  const T* input = nullptr;
  int64_t input_stride = 0;
  const T* addend = nullptr;  // null, or a bias with a stride of zero, or any matrix
  int64_t addend_stride = 0;
  T addend_scale = 1;
  bool relu = false;  // negative results become zero
  T* out = nullptr;
  int64_t out_stride = 0;
};

MILLRACE_KERNEL(aggregate, void(const Aggregation<float>& call));

void aggregate_float64(const Aggregation<double>& call);

}  // namespace millrace::kernels
