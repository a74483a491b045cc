// Matrices that are stored in fewer bits than float32, and products that decode them while packing.
#pragma once

#include <cstdint>

#include "millrace/kernels/kernel.h"
#include "millrace/kernels/matmul.h"
#include "millrace/kernels/threads.h"

namespace millrace::kernels {

// A quantized row is a sequence of blocks, the last padded with zeros. A block is a bfloat16 scale
// and one code per element. In kNf4, byte i holds the codes of elements i and i + 16.
enum class CompactFormat { kBfloat16, kFloat16, kInt8, kNf4 };

inline constexpr int64_t kQuantizedBlock = 32;
inline constexpr int64_t kCompactAlignment = 16;

constexpr bool is_quantized(CompactFormat format) {
  return format == CompactFormat::kInt8 || format == CompactFormat::kNf4;
}

// Of a row with `count` elements.
constexpr int64_t compact_bytes(CompactFormat format, int64_t count) {
  if (!is_quantized(format)) {
    return 2 * count;
  }
  const int64_t codes = format == CompactFormat::kInt8 ? kQuantizedBlock : kQuantizedBlock / 2;
  return (count + kQuantizedBlock - 1) / kQuantizedBlock * (2 + codes);
}

struct CompactMatrix {
  CompactFormat format = CompactFormat::kBfloat16;
  const uint8_t* data = nullptr;
  int64_t stride_bytes = 0;  // between stored rows
  bool transposed = false;   // the stored rows are the matrix's columns
  int64_t offset = 0;        // elements to skip in each stored row; a multiple of kCompactAlignment

  CompactMatrix from(int64_t row, int64_t column) const {
    return {format, data + (transposed ? column : row) * stride_bytes, stride_bytes, transposed,
            offset + (transposed ? row : column)};
  }
};

// Writes one row of a quantized format. A block with an element that is not finite becomes NaN.
MILLRACE_KERNEL(quantize_row, void(CompactFormat, const float* from, int64_t count, uint8_t* to));

// Writes `count` elements each of the first `rows` stored rows.
MILLRACE_KERNEL(decode_rows, void(const CompactMatrix&, int64_t rows, int64_t count, float* to,
                                  int64_t to_stride));

// The product with `right` in place of its own right matrix. The result has the bits that matmul
// gives for the decoded matrix.
MILLRACE_KERNEL(compact_matmul, void(const Matmul&, const CompactMatrix& right));
// Likewise on several threads; see parallel.h.
void parallel_compact_matmul(const Threads& threads, const Matmul& product,
                             const CompactMatrix& right);

}  // namespace millrace::kernels
