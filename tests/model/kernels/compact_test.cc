#include "millrace/model/kernels/compact.h"

#include <gtest/gtest.h>

#include <numeric>

#include "tests/model/kernels/reference.h"

namespace millrace::kernels {
namespace {

std::vector<uint8_t> quantized_row(InstructionSet set, CompactFormat format,
                                   const std::vector<float>& values) {
  std::vector<uint8_t> codes(compact_bytes(format, std::ssize(values)));
  quantize_row.on(set)(format, values.data(), std::ssize(values), codes.data());
  return codes;
}

std::vector<float> decoded_rows(InstructionSet set, const CompactMatrix& matrix, int64_t rows,
                                int64_t count) {
  std::vector<float> values(rows * count);
  decode_rows.on(set)(matrix, rows, count, values.data(), count);
  return values;
}

double value_of_16_bits(int bits, int fraction_bits) {
  const int largest = (1 << (15 - fraction_bits)) - 1;
  const int exponent = (bits >> fraction_bits) & largest;
  const double fraction = std::ldexp(bits % (1 << fraction_bits), -fraction_bits);
  const double sign = bits < 0x8000 ? 1 : -1;
  if (exponent == largest) {
    return fraction == 0 ? sign * INFINITY : NAN;
  }
  return sign * std::ldexp(fraction + std::min(exponent, 1), std::max(exponent, 1) - largest / 2);
}

TEST(CompactKernels, EveryValueOf16BitsIsWidenedExactly) {
  std::vector<uint16_t> all(1 << 16);
  std::iota(all.begin(), all.end(), 0);
  for (const InstructionSet set : instruction_sets()) {
    for (const auto& [format, fraction_bits] :
         {std::pair(CompactFormat::kBfloat16, 7), std::pair(CompactFormat::kFloat16, 10)}) {
      const std::vector<float> found =
          decoded_rows(set, {format, reinterpret_cast<uint8_t*>(all.data())}, 1, std::ssize(all));
      for (const uint16_t bits : all) {
        const double expected = value_of_16_bits(bits, fraction_bits);
        ASSERT_TRUE(std::isnan(expected) ? std::isnan(found[bits]) : found[bits] == expected)
            << bits;
      }
    }
  }
}

// The bounds are half the widest gap between levels, with a scale that is rounded to 8 bits.
TEST(CompactKernels, QuantizationErrorIsBoundedByTheBlocksLargestElement) {
  for (const auto& [format, bound] :
       {std::pair(CompactFormat::kInt8, 0.004F), std::pair(CompactFormat::kNf4, 0.155F)}) {
    std::vector<float> values = Draws(0).floats(5001);
    std::vector<float> largest(values.size() / kQuantizedBlock + 1);
    for (int i = 0; i < std::ssize(values); ++i) {
      const auto block = static_cast<int>(i / kQuantizedBlock);
      values[i] = block == 3 ? 0 : std::ldexp(values[i], block - 80);
      largest[block] = std::max(largest[block], std::abs(values[i]));
    }
    for (const InstructionSet set : instruction_sets()) {
      const std::vector<uint8_t> codes = quantized_row(set, format, values);
      EXPECT_EQ(codes, quantized_row(InstructionSet::kPortable, format, values));
      const std::vector<float> found = decoded_rows(set, {format, codes.data()}, 1, 5001);
      for (std::size_t i = 0; i < values.size(); ++i) {
        ASSERT_LE(std::abs(found[i] - values[i]), bound * largest[i / kQuantizedBlock]) << i;
      }
      for (const float bad : {NAN, -INFINITY}) {
        const std::vector<uint8_t> block = quantized_row(set, format, {1, bad});
        EXPECT_TRUE(std::isnan(decoded_rows(set, {format, block.data()}, 1, 2)[1]));
      }
    }
  }
}

TEST(CompactKernels, ProductsHaveTheBitsOfTheDecodedMatrix) {
  const Threads three{3, [](int64_t parts, const Threads::Part& part) {
                        for (int64_t index = 0; index < parts; ++index) {
                          part(index);
                        }
                      }};
  for (uint64_t trial = 0; trial < 60; ++trial) {
    SCOPED_TRACE(trial);
    Draws draws(trial);
    const ProductSize size{draws.between(1, 50), draws.between(1, 200), draws.between(1, 700)};
    const auto format = static_cast<CompactFormat>(trial % 10);
    const int64_t block = trial % 20 < 10 ? 64 : draws.between(1, 40);
    const bool transposed = draws.flag();
    const int64_t rows = transposed ? size.columns : size.depth;
    const int64_t count = transposed ? size.depth : size.columns;
    const int64_t row_bytes = compact_bytes(format, count, block);
    std::vector<uint8_t> bytes(rows * row_bytes);
    for (std::size_t i = 0; i < bytes.size(); ++i) {  // an odd byte may be an exponent
      const bool is_any = i % 2 == 0 && !has_any_block(format);
      bytes[i] = static_cast<uint8_t>(is_any ? draws.between(0, 255) : draws.between(56, 63));
    }
    const auto rounding = [&draws] { return static_cast<FloatFormat>(draws.between(0, 2)); };
    const CompactMatrix right{
        format, bytes.data(), row_bytes, transposed, 0, block, {rounding(), rounding()}};
    const std::vector<float> left = draws.floats(size.rows * size.depth);
    const std::vector<float> values = decoded_rows(InstructionSet::kPortable, right, rows, count);
    const MatrixView view{values.data(), count};
    const bool on_matrix_unit = has_matrix_unit() && draws.flag();
    const auto result_of = [&](const auto& multiply) {
      std::vector<float> out(size.rows * size.columns);
      multiply(Matmul{size,
                      {left.data(), size.depth},
                      transposed ? view.transposed() : view,
                      {out.data(), size.columns},
                      {},
                      {},
                      on_matrix_unit});
      return out;
    };
    for (const InstructionSet set : instruction_sets()) {
      EXPECT_EQ(result_of([&](const Matmul& call) { compact_matmul.on(set)(call, right); }),
                result_of(matmul.on(set)));
    }
    EXPECT_EQ(result_of([&](const Matmul& call) { parallel_compact_matmul(three, call, right); }),
              result_of(matmul));
  }
}

// A transformed block's largest element is about 3 times its root mean square, and a step is 1/127
// of it. So a product of two blocks is off by a standard deviation of 1% of their norms' product
// over the root of their length, even if one element is far larger than the others.
TEST(CompactKernels, IntegerProductsStayWithinTheirRoundingOfFloat64) {
  constexpr int64_t kBlock = 128;
  for (uint64_t trial = 0; trial < 12; ++trial) {
    SCOPED_TRACE(trial);
    Draws draws(trial);
    const ProductSize size{draws.between(1, 40), draws.between(1, 70), draws.between(1, 1200)};
    const bool transposed = trial % 2 == 0;
    const int64_t rows = transposed ? size.columns : size.depth;
    const int64_t count = transposed ? size.depth : size.columns;
    std::vector<uint8_t> codes;
    for (int64_t row = 0; row < rows; ++row) {
      const auto own =
          quantized_row(InstructionSet::kPortable, CompactFormat::kNf4, draws.floats(count));
      codes.insert(codes.end(), own.begin(), own.end());
    }
    const CompactMatrix right{CompactFormat::kNf4, codes.data(), std::ssize(codes) / rows,
                              transposed};
    const std::vector<float> values = decoded_rows(InstructionSet::kPortable, right, rows, count);
    const MatrixView decoded =
        transposed ? MatrixView{values.data(), 1, count} : MatrixView{values.data(), count};
    // Every row and block has its own magnitude.
    const auto magnitude = [](int64_t i, int64_t k) {
      return std::ldexp(1.0F, static_cast<int>(i - k / kBlock));
    };
    std::vector<float> left = draws.floats(size.rows * size.depth);
    for (int64_t e = 0; e < std::ssize(left); ++e) {
      left[e] *= magnitude(e / size.depth, e % size.depth) * (e % 301 == 0 ? 100.0F : 1.0F);
    }
    const auto result_of = [&](InstructionSet set, bool on_matrix_unit) {
      std::vector<float> out(size.rows * size.columns);
      compact_matmul.on(set)({size,
                              {left.data(), size.depth},
                              {},
                              {out.data(), size.columns},
                              {},
                              {},
                              on_matrix_unit,
                              true},
                             right);
      return out;
    };
    EXPECT_EQ(result_of(instruction_sets().back(), has_matrix_unit()),
              result_of(instruction_sets().back(), false));
    for (const InstructionSet set : instruction_sets()) {
      const std::vector<float> found = result_of(set, false);
      for (int64_t e = 0; e < std::ssize(found); ++e) {
        const int64_t i = e / size.columns;
        double expected = 0;
        double squared_norms = 0;
        for (int64_t first = 0; first < size.depth; first += kBlock) {
          double left_squares = 0;
          double right_squares = 0;
          const int64_t length = std::min(kBlock, size.depth - first);
          for (int64_t k = first; k < first + length; ++k) {
            const double input = left[i * size.depth + k];
            const double weight = *decoded.from(k, e % size.columns).data;
            expected += input * weight;
            left_squares += input * input;
            right_squares += weight * weight;
          }
          squared_norms += left_squares * right_squares / static_cast<double>(length);
        }
        const double deviation = 0.01 * std::sqrt(squared_norms);
        ASSERT_LE(std::abs(found[e] - expected), 5 * deviation) << name_of(set);
      }
    }
    left.back() = INFINITY;
    const float weight = *decoded.from(size.depth - 1, size.columns - 1).data;
    for (const InstructionSet set : instruction_sets()) {
      EXPECT_TRUE(weight == 0 || result_of(set, false).back() == weight * INFINITY) << name_of(set);
    }
    left.back() = NAN;
    EXPECT_TRUE(std::isnan(result_of(instruction_sets().back(), has_matrix_unit()).back()));
  }
}

}  // namespace
}  // namespace millrace::kernels
