// Copying matrices, with and without transposition. Strides are between rows.
#pragma once

#include "millrace/model/kernels/matmul.h"
#include "millrace/model/kernels/simd/vector.h"

namespace millrace::kernels::MILLRACE_TARGET {

enum class Write {
  kExact,
  kWholeVectors,  // may write other values after a row's end, up to a multiple of kLanes
  kAdd,           // to what is there
};

// to[j][i] = from[i][j] for i < rows and j < columns.
void transpose(const float* from, int64_t from_stride, int64_t rows, int64_t columns, float* to,
               int64_t to_stride, Write write);

// to[i][j] = from[i][j], as Write::kExact.
void copy_rows(const float* from, int64_t from_stride, int64_t rows, int64_t columns, float* to,
               int64_t to_stride);

// to[i][j] = from(i, j), as Write::kWholeVectors.
void copy_matrix(const MatrixView& from, int64_t rows, int64_t columns, float* to,
                 int64_t to_stride);

}  // namespace millrace::kernels::MILLRACE_TARGET
