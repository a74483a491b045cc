// Float32 products on the matrix unit, after Henry, Tang and Heinecke, "Leveraging the bfloat16
// Artificial Intelligence Datatype For Higher-Precision Computations", ARITH 2019.
//
// A float32 is exactly the sum of three bfloat16 parts. Of the nine products of two numbers' parts,
// the three smallest lie below float32's rounding and are left out. The sums are in float32.
#include "millrace/model/kernels/simd/amx.h"
#include "millrace/model/kernels/simd/encoded_product.h"

namespace millrace::kernels::MILLRACE_TARGET {

#if defined(__AVX512F__)
namespace {

// A packed piece has one pair of registers per part, the largest part first. A word holds the
// elements at depths k and k + 16.
constexpr int64_t kPartWords = 2 * amx::kRegisterWords;
constexpr uint32_t kUpperHalf = 0xffff0000;

[[gnu::always_inline]] inline void store_pair(float* to, Vector low, Vector high) {
  store(to, Vector((WordVector(low) >> 16) | (WordVector(high) & kUpperHalf)));
}

// Rounding the first part gives the others both signs, so the omitted products have no bias.
template <int kParts>
[[gnu::always_inline]] inline void store_parts(float* to, Vector low, Vector high) {
  const auto rounded = [](Vector x) {  // a NaN may become zero, but its remainder stays NaN
    return Vector((WordVector(x) + 0x8000) & kUpperHalf);
  };
  const auto truncated = [](Vector x) { return Vector(WordVector(x) & kUpperHalf); };
  if constexpr (kParts == 1) {
    store_pair(to, low, high);
  } else {
    store_pair(to, rounded(low), rounded(high));
    low -= rounded(low);
    high -= rounded(high);
    store_pair(to + kPartWords, low, high);
    store_pair(to + 2 * kPartWords, low - truncated(low), high - truncated(high));
  }
}

// With one part, the right operand must hold only values of bfloat16.
template <int kRightParts>
struct SplitEncoding {
  static constexpr int64_t kPieceDepth = 32;
  static constexpr int64_t kBlockDepth = 640;
  static constexpr int64_t kLeftWords = 3 * kPartWords;
  static constexpr int64_t kRightWords = kRightParts * kPartWords;

  static void pack_left(const MatrixView piece, float* to) {
    for (int64_t i = 0; i < kEncodedTile; ++i) {
      const float* row = piece.data + i * piece.row_stride;
      store_parts<3>(to + i * kLanes, load(row), load(row + kLanes));
    }
  }

  static void pack_right(const MatrixView piece, float* to) {
    for (int64_t k = 0; k < amx::kRows; ++k) {
      const float* low = piece.data + k * piece.row_stride;
      const float* high = low + amx::kRows * piece.row_stride;
      store_parts<kRightParts>(to + k * kLanes, load(low), load(high));
      store_parts<kRightParts>(to + amx::kRegisterWords + k * kLanes, load(low + kLanes),
                               load(high + kLanes));
    }
  }

  // Each product after the first loads only one new operand.
  template <typename Between>
  [[gnu::always_inline]] static void multiply(const float* left, const float* right, int64_t pieces,
                                              float* sums, const Between& between) {
    amx::clear_sums();
    for (; pieces > 0; --pieces, left += kLeftWords, right += kRightWords) {
      amx::multiply_pairs<false>(left + 2 * kPartWords, right);
      amx::multiply_with_left(left + kPartWords);
      between();
      if constexpr (kRightParts == 1) {
        amx::multiply_with_left(left);
      } else {
        amx::multiply_with_right(right + kPartWords);
        amx::multiply_with_left(left);
        amx::multiply_with_right(right + 2 * kPartWords);
        amx::multiply_with_right(right);
      }
    }
    amx::store_sums(sums);
  }
};

bool holds_bfloat16(const CompactMatrix& matrix) {
  const auto [first, second] = matrix.roundings;
  const FloatFormat last = second == FloatFormat::kFloat32 ? first : second;
  return last == FloatFormat::kBfloat16 ||
         (last == FloatFormat::kFloat32 && matrix.format == CompactFormat::kBfloat16);
}

}  // namespace

void split_matmul(const Matmul& call, const MatrixView& right) {
  const amx::Session session;
  EncodedProduct<SplitEncoding<3>, MatrixView>(call, right).run();
}

void split_matmul(const Matmul& call, const CompactMatrix& right) {
  const amx::Session session;
  if (holds_bfloat16(right)) {
    EncodedProduct<SplitEncoding<1>, CompactMatrix>(call, right).run();
  } else {
    EncodedProduct<SplitEncoding<3>, CompactMatrix>(call, right).run();
  }
}

#else

void split_matmul(const Matmul& call, const MatrixView& right) { float_matmul(call, right); }
void split_matmul(const Matmul& call, const CompactMatrix& right) { float_matmul(call, right); }

#endif

}  // namespace millrace::kernels::MILLRACE_TARGET
