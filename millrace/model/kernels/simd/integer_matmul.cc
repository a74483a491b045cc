// Products in 8-bit integers with a scale per block, after Xi et al., "Jetfire: Efficient and
// Accurate Transformer Pretraining with INT8 Data Flow and Per-Block Quantization", ICML 2024.
//
// A block is 128 elements along the depth, of one row of the left operand or one column of the
// right one. Its products are summed exactly, and the scaled sums are added in float32.
//
// Both operands' blocks are first multiplied by a Hadamard matrix, which keeps their product
// (Ashkboos et al., "QuaRot", NeurIPS 2024). It spreads a large element over its block. Otherwise
// the others would round to zero: small probabilities in the logits' gradient, for example.
#include <bit>

#include "millrace/model/kernels/simd/amx.h"
#include "millrace/model/kernels/simd/encoded_product.h"

namespace millrace::kernels::MILLRACE_TARGET {
namespace {

// A packed piece has the layout of AMX's registers: two groups of 64 depths, each of two halves of
// 16 rows or columns. A word holds the codes at depths k, k + 16, k + 32 and k + 48. The 32 scales
// follow, and then for the left operand each row's sum of codes.
constexpr int64_t kCodeGroup = 64;
constexpr int64_t kHalfTile = 16;
constexpr int64_t kGroupWords = kEncodedTile * kHalfTile;
constexpr int64_t kCodeWords = 2 * kGroupWords;
constexpr int64_t kScaleBlock = 2 * kCodeGroup;

// The Hadamard transform of kCount vectors, in each lane. They are `stride` apart.
template <int64_t kCount>
[[gnu::always_inline]] inline void transform_vectors(const float* from, int64_t stride, float* to,
                                                     int64_t to_stride) {
  constexpr int kSteps = std::countr_zero(uint64_t{kCount});
  Vector values[kCount];
#pragma GCC unroll 32
  for (int64_t v = 0; v < kCount; ++v) {
    values[v] = load(from + v * stride);
  }
#pragma GCC unroll 5
  for (int step = 0; step < kSteps; ++step) {
    const int64_t distance = int64_t{1} << step;
#pragma GCC unroll 32
    for (int64_t v = 0; v < kCount; ++v) {
      if ((v & distance) == 0) {
        const Vector other = values[v | distance];
        values[v | distance] = values[v] - other;
        values[v] += other;
      }
    }
  }
#pragma GCC unroll 32
  for (int64_t v = 0; v < kCount; ++v) {
    store(to + v * to_stride, values[v]);
  }
}

// The Hadamard transform of one vector's lanes.
template <int64_t kDistance = 1>
[[gnu::always_inline]] inline Vector transform_lanes(Vector values) {
  if constexpr (kDistance == kLanes) {
    return values;
  } else {
    const Vector signs = (lane_numbers() & int{kDistance}) == 0 ? broadcast(1) : broadcast(-1);
    const Vector others = [&]<int... kLane>(std::integer_sequence<int, kLane...>) {
      return __builtin_shufflevector(values, values, (kLane ^ kDistance)...);
    }
    (std::make_integer_sequence<int, kLanes>());
    return transform_lanes<2 * kDistance>(values * signs + others);
  }
}

// Transforms a contiguous block.
void transform_row(const float* from, float* to) {
  for (int64_t k = 0; k < kScaleBlock; k += kLanes) {
    store(to + k, transform_lanes(load(from + k)));
  }
  transform_vectors<kScaleBlock / kLanes>(to, kLanes, to, kLanes);
}

// Transforms the blocks of kLanes adjacent columns into [kScaleBlock, kLanes].
void transform_columns(const float* from, int64_t stride, float* to) {
  constexpr int64_t kNear = 8;
  for (int64_t k = 0; k < kScaleBlock; k += kNear) {
    transform_vectors<kNear>(from + k * stride, stride, to + k * kLanes, kLanes);
  }
  for (float* row = to; row < to + kNear * kLanes; row += kLanes) {
    transform_vectors<kScaleBlock / kNear>(row, kNear * kLanes, row, kNear * kLanes);
  }
}

// Of non-negative floats, as integers. Unlike a comparison of floats, this keeps a NaN.
IntVector larger_magnitude(IntVector most, Vector values) {
  const IntVector magnitudes = IntVector(values) & INT32_MAX;
  return most > magnitudes ? most : magnitudes;
}

// The smallest is one whose inverse is finite. An infinite one becomes NaN.
Vector scale_for(IntVector most) {
  const Vector scale = Vector(larger_magnitude(most, broadcast(1e-35F))) / 127;
  return scale * 0 + scale;
}

// Packs the four vectors from `from` on, which are `stride` apart. Adds their codes to `total`.
[[gnu::always_inline]] inline Vector code_words(const float* from, int64_t stride, Vector inverse,
                                                WordVector& total) {
  constexpr float kRounder = 0x1.8p23F;  // leaves the nearest integer in the lowest bits
  WordVector words{};
#pragma GCC unroll 4
  for (int byte = 0; byte < 4; ++byte) {
    const auto rounded = WordVector(load(from + byte * stride) * inverse + kRounder);
    words |= (rounded & 0xff) << (8 * byte);
    total += rounded - WordVector(broadcast(kRounder));
  }
  return Vector(words);
}

#if defined(__AVX512F__)
// VNNI multiplies unsigned by signed bytes. The right codes are raised by 128, which the sums start
// by taking off again.
IntVector first_sum(int32_t left_total) {
  return IntVector(WordVector{} - 128U * static_cast<uint32_t>(left_total));
}
IntVector add_products(IntVector sum, IntVector left, IntVector right) {
  const auto raised = WordVector(right) ^ 0x80808080;
  asm("vpdpbusd %2, %1, %0" : "+v"(sum) : "v"(raised), "v"(left));
  return sum;
}
#elif defined(__AVX2__)
IntVector first_sum(int32_t /*left_total*/) { return IntVector{}; }
IntVector add_products(IntVector sum, IntVector left, IntVector right) {
  const __m256i pairs = _mm256_maddubs_epi16(_mm256_abs_epi8(__m256i(right)),
                                             _mm256_sign_epi8(__m256i(left), __m256i(right)));
  return sum + IntVector(_mm256_madd_epi16(pairs, _mm256_set1_epi16(1)));
}
#else
IntVector first_sum(int32_t /*left_total*/) { return IntVector{}; }
IntVector add_products(IntVector sum, IntVector left, IntVector right) {
  for (int shift = 0; shift < 32; shift += 8) {
    sum += (IntVector(WordVector(left) << shift) >> 24) *
           (IntVector(WordVector(right) << shift) >> 24);
  }
  return sum;
}
#endif

// Sums the products of two pieces' codes.
struct VectorSums {
  static constexpr int64_t kRows = kLanes == 16 ? 8 : 4;

  static void part(const float* left, const float* right, int64_t i, int64_t j, float* sums) {
    const auto column = [](int64_t c) { return c / kHalfTile * kGroupWords / 2 + c % kHalfTile; };
    IntVector own[kRows][2];
#pragma GCC unroll 8
    for (int64_t r = 0; r < kRows; ++r) {
      own[r][0] = own[r][1] =
          first_sum(std::bit_cast<int32_t>(left[kCodeWords + kEncodedTile + i + r]));
    }
    for (int64_t group = 0; group < kCodeWords; group += kGroupWords) {
#pragma GCC unroll 1
      for (int64_t k = 0; k < kHalfTile; ++k) {
        const auto first = IntVector(load(right + group + k * kHalfTile + column(j)));
        const auto second = IntVector(load(right + group + k * kHalfTile + column(j + kLanes)));
#pragma GCC unroll 8
        for (int64_t r = 0; r < kRows; ++r) {
          const IntVector codes =
              IntVector{} + std::bit_cast<int32_t>(left[group + (i + r) * kHalfTile + k]);
          own[r][0] = add_products(own[r][0], codes, first);
          own[r][1] = add_products(own[r][1], codes, second);
        }
      }
    }
#pragma GCC unroll 8
    for (int64_t r = 0; r < kRows; ++r) {
      store(sums + (i + r) * kEncodedTile + j, Vector(own[r][0]));
      store(sums + (i + r) * kEncodedTile + j + kLanes, Vector(own[r][1]));
    }
  }

  static void compute(const float* left, const float* right, float* sums) {
    for (int64_t j = 0; j < kEncodedTile; j += 2 * kLanes) {
      for (int64_t i = 0; i < kEncodedTile; i += kRows) {
        part(left, right, i, j, sums);
      }
    }
  }
};

#if defined(__AVX512F__)
struct MatrixUnitSums {
  [[gnu::always_inline]] static void compute(const float* left, const float* right, float* sums) {
    amx::clear_sums();
    amx::multiply_pairs<true>(left, right);
    amx::multiply_pairs<true>(left + kGroupWords, right + kGroupWords);
    amx::store_sums(sums);
  }
};
#endif

template <typename Sums>
struct IntegerEncoding {
  static constexpr int64_t kPieceDepth = kScaleBlock;
  static constexpr int64_t kBlockDepth = 1024;
  static constexpr int64_t kLeftWords = kCodeWords + 2 * kEncodedTile;
  static constexpr int64_t kRightWords = kCodeWords + kEncodedTile;

  static void pack_left(const MatrixView piece, float* to) {
    for (int64_t i = 0; i < kEncodedTile; ++i) {
      alignas(64) std::array<float, kScaleBlock> block;
      float* row = block.data();
      transform_row(piece.data + i * piece.row_stride, row);
      IntVector most{};
      for (int64_t k = 0; k < kPieceDepth; k += kLanes) {
        most = larger_magnitude(most, load(row + k));
      }
      const Vector scale =
          scale_for(across_lanes(most, [](IntVector a, IntVector b) { return a > b ? a : b; }));
      const Vector inverse = 1 / scale;
      WordVector total{};
      for (int64_t group = 0; group < 2; ++group) {
        for (int64_t k = 0; k < kHalfTile; k += kLanes) {
          store(to + group * kGroupWords + i * kHalfTile + k,
                code_words(row + group * kCodeGroup + k, kHalfTile, inverse, total));
        }
      }
      to[kCodeWords + i] = scale[0];
      to[kCodeWords + kEncodedTile + i] =
          Vector(across_lanes(total, [](WordVector a, WordVector b) { return a + b; }))[0];
    }
  }

  static void pack_right(const MatrixView piece, float* to) {
    for (int64_t j = 0; j < kEncodedTile; j += kLanes) {
      alignas(64) std::array<float, kScaleBlock * kLanes> blocks;
      transform_columns(piece.data + j, piece.row_stride, blocks.data());
      IntVector most{};
      for (int64_t k = 0; k < kPieceDepth; ++k) {
        most = larger_magnitude(most, load(&blocks[k * kLanes]));
      }
      const Vector scale = scale_for(most);
      const Vector inverse = 1 / scale;
      float* half = to + j / kHalfTile * kGroupWords / 2 + j % kHalfTile;
      WordVector unused{};
      for (int64_t group = 0; group < 2; ++group) {
        for (int64_t k = 0; k < kHalfTile; ++k) {
          store(half + group * kGroupWords + k * kHalfTile,
                code_words(&blocks[(group * kCodeGroup + k) * kLanes], kHalfTile * kLanes, inverse,
                           unused));
        }
      }
      store(to + kCodeWords + j, scale);
    }
  }

  // All exact sums come first, so that the scaled ones stay in registers.
  template <typename Between>
  [[gnu::always_inline]] static void multiply(const float* left, const float* right, int64_t pieces,
                                              float* sums, const Between& between) {
    constexpr int64_t kTileWords = kEncodedTile * kEncodedTile;
    constexpr int64_t kRows = 8;
    constexpr float kTransformsFactor = 1.0F / kScaleBlock;  // they were not normalized
    alignas(64) std::array<float, kBlockDepth / kPieceDepth * kTileWords> exact;
    for (int64_t p = 0; p < pieces; ++p) {
      Sums::compute(left + p * kLeftWords, right + p * kRightWords, &exact[p * kTileWords]);
      between();
    }
    for (int64_t i = 0; i < kEncodedTile; i += kRows) {
      for (int64_t j = 0; j < kEncodedTile; j += kLanes) {
        Vector totals[kRows] = {};
        for (int64_t p = 0; p < pieces; ++p) {
          const Vector scales = load(right + p * kRightWords + kCodeWords + j);
#pragma GCC unroll 8
          for (int64_t r = 0; r < kRows; ++r) {
            const auto sum = IntVector(load(&exact[p * kTileWords + (i + r) * kEncodedTile + j]));
            totals[r] += __builtin_convertvector(sum, Vector) *
                         (scales * left[p * kLeftWords + kCodeWords + i + r]);
          }
        }
#pragma GCC unroll 8
        for (int64_t r = 0; r < kRows; ++r) {
          store(sums + (i + r) * kEncodedTile + j, totals[r] * kTransformsFactor);
        }
      }
    }
  }
};

}  // namespace

void integer_matmul(const Matmul& call, const CompactMatrix& right) {
#if defined(__AVX512F__)
  if (call.on_matrix_unit) {
    const amx::Session session;
    EncodedProduct<IntegerEncoding<MatrixUnitSums>, CompactMatrix>(call, right).run();
    return;
  }
  if (!__builtin_cpu_supports("avx512vnni")) {
    avx2::compact_matmul(call, right);
    return;
  }
#endif
  EncodedProduct<IntegerEncoding<VectorSums>, CompactMatrix>(call, right).run();
}

}  // namespace millrace::kernels::MILLRACE_TARGET
