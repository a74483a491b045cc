// Matrices that are stored in fewer bits than float32, and products that decode them while packing.
#pragma once

#include <array>
#include <cstdint>

#include "millrace/model/kernels/float_format.h"
#include "millrace/model/kernels/kernel.h"
#include "millrace/model/kernels/matmul.h"
#include "millrace/model/kernels/threads.h"

namespace millrace::kernels {

// A row is a sequence of blocks, of which the last may be padded. Each block holds its own scales.
enum class CompactFormat {
  kBfloat16,
  kFloat16,
  // Millrace's own. A block is a bfloat16 scale and the codes of 32 elements. In kNf4, byte i holds
  // those of elements i and i + 16.
  kInt8,
  kNf4,
  // A block is a float32 scale and any fixed number of codes. Those of bitsandbytes' NF4 and FP4
  // have the first of two elements in a byte's upper half. Those of kFp8 are float8_e4m3fn.
  kBnbNf4,
  kBnbFp4,
  kBnbInt8,
  kFp8,
  // The blocks of GGUF's Q8_0, Q5_0, Q5_1, Q4_K, Q5_K and Q6_K.
  kGgufQ8,
  kGgufQ5,
  kGgufQ5Offset,
  kGgufQ4K,
  kGgufQ5K,
  kGgufQ6K
};

inline constexpr int64_t kQuantizedBlock = 32;  // of kInt8 and kNf4
inline constexpr int64_t kCompactAlignment = 16;

// The NormalFloat levels of Dettmers et al., "QLoRA", NeurIPS 2023.
inline constexpr std::array<float, 16> kBnbNf4Levels = {-1.0F,
                                                        -0.6961928009986877F,
                                                        -0.5250730514526367F,
                                                        -0.39491748809814453F,
                                                        -0.28444138169288635F,
                                                        -0.18477343022823334F,
                                                        -0.09105003625154495F,
                                                        0.0F,
                                                        0.07958029955625534F,
                                                        0.16093020141124725F,
                                                        0.24611230194568634F,
                                                        0.33791524171829224F,
                                                        0.44070982933044434F,
                                                        0.5626170039176941F,
                                                        0.7229568362236023F,
                                                        1.0F};
// The same times 127 and rounded, so that one byte shuffle looks them up.
inline constexpr std::array<int8_t, 16> kNf4Levels = {-127, -88, -67, -50, -36, -23, -12, 0,
                                                      10,   20,  31,  43,  56,  71,  92,  127};

// bitsandbytes' 4-bit floating-point numbers, divided by the largest.
inline constexpr std::array<float, 16> kBnbFp4Levels = {
    0.0F, 0.0625F / 12,  8.0F / 12,  1.0F,  4.0F / 12,  0.5F,  2.0F / 12,  0.25F,
    0.0F, -0.0625F / 12, -8.0F / 12, -1.0F, -4.0F / 12, -0.5F, -2.0F / 12, -0.25F};

constexpr bool has_any_block(CompactFormat format) {
  return format == CompactFormat::kBnbNf4 || format == CompactFormat::kBnbFp4 ||
         format == CompactFormat::kBnbInt8 || format == CompactFormat::kFp8;
}

struct CompactBlock {
  int64_t elements = 1;
  int64_t bytes = 2;
};

// `elements` matters only if has_any_block(format).
constexpr CompactBlock compact_block(CompactFormat format, int64_t elements = 0) {
  switch (format) {
    case CompactFormat::kInt8:
    case CompactFormat::kGgufQ8:
      return {32, 34};
    case CompactFormat::kNf4:
      return {32, 18};
    case CompactFormat::kBnbNf4:
    case CompactFormat::kBnbFp4:
      return {elements, 4 + (elements + 1) / 2};
    case CompactFormat::kBnbInt8:
    case CompactFormat::kFp8:
      return {elements, 4 + elements};
    case CompactFormat::kGgufQ5:
      return {32, 22};
    case CompactFormat::kGgufQ5Offset:
      return {32, 24};
    case CompactFormat::kGgufQ4K:
      return {256, 144};
    case CompactFormat::kGgufQ5K:
      return {256, 176};
    case CompactFormat::kGgufQ6K:
      return {256, 210};
    default:
      return {};
  }
}

// Returns the size of a row with `count` elements.
constexpr int64_t compact_bytes(CompactFormat format, int64_t count, int64_t block_elements = 0) {
  const CompactBlock block = compact_block(format, block_elements);
  return (count + block.elements - 1) / block.elements * block.bytes;
}

struct CompactMatrix {
  CompactFormat format = CompactFormat::kBfloat16;
  const uint8_t* data = nullptr;
  int64_t stride_bytes = 0;  // between stored rows
  bool transposed = false;   // the stored rows are the matrix's columns
  int64_t offset = 0;        // elements to skip in each stored row; a multiple of kCompactAlignment
  int64_t block_elements = 0;  // see compact_block()
  // Decoded values are rounded to these in turn, as a cast of the decoded matrix would round them.
  std::array<FloatFormat, 2> roundings = {};

  CompactMatrix from(int64_t row, int64_t column) const {
    CompactMatrix part = *this;
    part.data += (transposed ? column : row) * stride_bytes;
    part.offset += transposed ? row : column;
    return part;
  }
};

// Writes one row of kInt8 or kNf4. A block with an element that is not finite becomes NaN.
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
