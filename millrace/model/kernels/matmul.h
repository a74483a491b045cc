// Matrix multiplication.
#pragma once

#include <cstdint>

#include "millrace/model/kernels/kernel.h"
#include "millrace/model/kernels/pointwise.h"

namespace millrace::kernels {

// Element (i, j) is data[i * row_stride + j * column_stride].
struct MatrixView {
  const float* data = nullptr;
  int64_t row_stride = 0;
  int64_t column_stride = 1;

  MatrixView from(int64_t row, int64_t column) const {
    return {data + row * row_stride + column * column_stride, row_stride, column_stride};
  }
  MatrixView transposed() const { return {data, column_stride, row_stride}; }
};

// Where a product goes: out = product + addend. Rows of both are contiguous. The addend may be
// null, `out` itself, or a bias with a stride of zero.
struct ProductOutput {
  float* out = nullptr;
  int64_t stride = 0;
  const float* addend = nullptr;
  int64_t addend_stride = 0;

  ProductOutput from(int64_t row, int64_t column) const {
    return {out + row * stride + column, stride,
            addend == nullptr ? nullptr : addend + row * addend_stride + column, addend_stride};
  }
  ProductOutput accumulating() const { return {out, stride, out, stride}; }
};

struct ProductSize {
  int64_t rows = 0;
  int64_t columns = 0;
  int64_t depth = 0;  // the columns of the left matrix, and the rows of the right one
};

// How a product is cut into blocks. Any positive values are valid, and only `depth_block` changes
// the result's rounding.
struct MatmulSchedule {
  int64_t row_block = 2048;
  int64_t column_block = 64;
  int64_t depth_block = 512;
  int64_t tile_rows = 6;     // at most; the registers may hold fewer
  int64_t tile_vectors = 0;  // likewise; 0 is the instruction set's default
  bool packs_left = false;   // whatever its layout and the product's shape
  bool prefetches = true;    // the right matrix's next block
};

// An operation on each element of the output, while that is in the cache: result = op(out, other).
// Both arrays have the output's stride. `other` is null for one operand, and `result` may be `out`.
struct ProductEpilogue {
  PointwiseOp op = PointwiseOp::kCopy;
  const float* other = nullptr;
  float* result = nullptr;  // null: no epilogue

  ProductEpilogue from(int64_t offset) const {
    return {op, other == nullptr ? nullptr : other + offset,
            result == nullptr ? nullptr : result + offset};
  }
};

struct Matmul {
  ProductSize size;  // all positive
  MatrixView left;
  MatrixView right;
  ProductOutput output;
  MatmulSchedule schedule = {};
  ProductEpilogue epilogue = {};
  // Needs has_matrix_unit(). It has float32's accuracy, but other bits, and ignores the schedule.
  bool on_matrix_unit = false;
  // Only for compact_matmul: rounds both operands to 8 bits, with a scale per 128 of the depth.
  bool in_integers = false;
};

// Whether the processor has AMX, and the system lets this process use it.
bool has_matrix_unit();
// Whether a product is large enough to pay for encoding its operands for that, or in integers.
bool pays_for_encoding(const ProductSize& size);

MILLRACE_KERNEL(matmul, void(const Matmul&));

// Copies a matrix in any layout into contiguous rows that are `to_stride` apart.
MILLRACE_KERNEL(copy_into_rows, void(const MatrixView& from, int64_t rows, int64_t columns,
                                     float* to, int64_t to_stride));

}  // namespace millrace::kernels
