#include "millrace/kernels/compact.h"

#include <bit>
#include <cmath>

#include "millrace/kernels/simd/vector.h"

namespace millrace::kernels::MILLRACE_TARGET {
namespace {

// The NormalFloat levels of Dettmers et al., "QLoRA", NeurIPS 2023, times 127 and rounded, so that
// one byte shuffle looks them up.
alignas(16) constexpr int8_t kNf4Levels[16] = {-127, -88, -67, -50, -36, -23, -12, 0,
                                               10,   20,  31,  43,  56,  71,  92,  127};
constexpr float kLargestLevel = 127;
constexpr int64_t kHalfBlock = kQuantizedBlock / 2;

float widen_bfloat16(uint16_t bits) { return std::bit_cast<float>(uint32_t{bits} << 16); }

uint16_t round_to_bfloat16(float value) {
  return static_cast<uint16_t>((std::bit_cast<uint32_t>(value) + 0x8000) >> 16);
}

uint16_t load_uint16(const uint8_t* from) {
  uint16_t bits = 0;
  std::memcpy(&bits, from, sizeof(bits));
  return bits;
}

// Each in the upper half of its lane.
IntVector load_16_bit_lanes(const uint8_t* from) {
#if defined(__AVX512F__)
  const __m256i bits = _mm256_loadu_si256(reinterpret_cast<const __m256i*>(from));
  return IntVector(_mm512_maskz_cvtepu16_epi32(0xffff, bits)) << 16;
#elif defined(__AVX2__)
  const __m128i bits = _mm_loadu_si128(reinterpret_cast<const __m128i*>(from));
  return IntVector(_mm256_cvtepu16_epi32(bits)) << 16;
#else
  IntVector lanes{};
  for (int64_t i = 0; i < kLanes; ++i) {
    lanes[i] = load_uint16(from + 2 * i);
  }
  return lanes << 16;
#endif
}

Vector widen_float16(IntVector bits) {
  constexpr int32_t kExponentOffset = (127 - 15) << 23;
  const IntVector magnitude = (bits & INT32_MAX) >> 3;
  const IntVector normal = magnitude + kExponentOffset;
  const auto subnormal = IntVector(__builtin_convertvector(magnitude, Vector) * 0x1p-37F);
  const IntVector finite = magnitude < (1 << 23) ? subnormal : normal;
  return Vector((magnitude < (31 << 23) ? finite : normal + kExponentOffset) | (bits & INT32_MIN));
}

// Of the elements of a block from `first` on.
template <CompactFormat kFormat>
IntVector load_levels(const uint8_t* codes, int64_t first) {
  constexpr bool kIsNf4 = kFormat == CompactFormat::kNf4;
  const int shift = first < kHalfBlock ? 0 : 4;
  codes += kIsNf4 ? first % kHalfBlock : first;
#if defined(__AVX2__)
  const auto* address = reinterpret_cast<const __m128i*>(codes);
  __m128i bytes = kLanes == 16 ? _mm_loadu_si128(address) : _mm_loadl_epi64(address);
  if (kIsNf4) {
    bytes = _mm_shuffle_epi8(_mm_load_si128(reinterpret_cast<const __m128i*>(kNf4Levels)),
                             _mm_srli_epi16(bytes, shift) & _mm_set1_epi8(15));
  }
#if defined(__AVX512F__)
  return IntVector(_mm512_maskz_cvtepi8_epi32(0xffff, bytes));
#else
  return IntVector(_mm256_cvtepi8_epi32(bytes));
#endif
#else
  IntVector levels{};
  for (int64_t i = 0; i < kLanes; ++i) {
    // NOLINTNEXTLINE(bugprone-signed-char-misuse): they are numbers
    levels[i] = kIsNf4 ? kNf4Levels[(codes[i] >> shift) & 15] : static_cast<int8_t>(codes[i]);
  }
  return levels;
#endif
}

// `count` elements of a row from `first` on, which is a multiple of kLanes.
template <CompactFormat kFormat>
[[gnu::always_inline]] inline Vector decode_vector(const uint8_t* row, int64_t first,
                                                   int64_t count) {
  if constexpr (is_quantized(kFormat)) {
    const uint8_t* block = row + first / kQuantizedBlock * compact_bytes(kFormat, 1);
    const IntVector levels = load_levels<kFormat>(block + 2, first % kQuantizedBlock);
    return __builtin_convertvector(levels, Vector) * widen_bfloat16(load_uint16(block));
  } else {
    const uint8_t* from = row + 2 * first;
    uint8_t padded[2 * kLanes] = {};
    if (count < kLanes) {
      std::copy_n(from, 2 * count, padded);
      from = padded;
    }
    const IntVector bits = load_16_bit_lanes(from);
    return kFormat == CompactFormat::kFloat16 ? widen_float16(bits) : Vector(bits);
  }
}

// Down a few rows at a time, which share the position in their blocks.
template <CompactFormat kFormat>
void decode_rows_of(const CompactMatrix matrix, int64_t rows, int64_t count, float* to,
                    int64_t to_stride) {
  constexpr int64_t kRowsAtOnce = 8;
  for (int64_t first = 0; first < rows; first += kRowsAtOnce) {
    const auto decode = [&](int64_t j, int64_t lanes) __attribute__((always_inline)) {
      for (int64_t i = first; i < std::min(rows, first + kRowsAtOnce); ++i) {
        const uint8_t* row = matrix.data + i * matrix.stride_bytes;
        store(to + i * to_stride + j, decode_vector<kFormat>(row, matrix.offset + j, lanes), lanes);
      }
    };
    int64_t j = 0;
    for (; j + kLanes <= count; j += kLanes) {
      decode(j, kLanes);
    }
    if (j < count) {
      decode(j, count - j);
    }
  }
}

// The element of the largest magnitude; not finite if any is not.
float block_extreme(const float* values) {
  int32_t largest = 0;
  int32_t largest_positive = 0;
  for (int64_t i = 0; i < kQuantizedBlock; ++i) {
    const auto bits = std::bit_cast<int32_t>(values[i]);
    largest = std::max(largest, bits & INT32_MAX);
    largest_positive = std::max(largest_positive, bits);
  }
  return std::bit_cast<float>(largest == largest_positive ? largest : largest | INT32_MIN);
}

// No sum of products is rounded here, so every instruction set finds the same codes.
void find_codes(CompactFormat format, const float* values, float scale, uint8_t* to) {
  int32_t codes[kQuantizedBlock];
  for (int64_t i = 0; i < kQuantizedBlock; i += kLanes) {
    const Vector scaled = load(values + i) / scale;
    IntVector found{};
    if (format == CompactFormat::kInt8) {
      found = __builtin_convertvector(scaled + 128.5F, IntVector) - 128;
    } else {
#pragma GCC unroll 15
      for (int level = 0; level < 15; ++level) {
        found -= scaled > 0.5F * static_cast<float>(kNf4Levels[level] + kNf4Levels[level + 1]);
      }
    }
    std::memcpy(codes + i, &found, sizeof(found));
  }
  if (format == CompactFormat::kInt8) {
    std::copy_n(codes, kQuantizedBlock, to);
    return;
  }
  for (int64_t i = 0; i < kHalfBlock; ++i) {
    to[i] = static_cast<uint8_t>(codes[i] | codes[i + kHalfBlock] << 4);
  }
}

// The scale has the extreme's sign, because kNf4 has more positive levels than negative ones.
// Rounding it moves the extreme by less than half a level.
void quantize_block(CompactFormat format, const float* values, uint8_t* to) {
  const float exact = block_extreme(values) / kLargestLevel;
  uint16_t scale = 0;
  if (std::isnormal(exact)) {
    scale = round_to_bfloat16(exact);
    find_codes(format, values, widen_bfloat16(scale), to + 2);
  } else {
    scale = round_to_bfloat16(std::isfinite(exact) ? 0 : NAN);
    std::fill_n(to, compact_bytes(format, 1), 0);
  }
  std::memcpy(to, &scale, sizeof(scale));
}

}  // namespace

void quantize_row(CompactFormat format, const float* from, int64_t count, uint8_t* to) {
  int64_t i = 0;
  for (; i + kQuantizedBlock <= count; i += kQuantizedBlock, to += compact_bytes(format, 1)) {
    quantize_block(format, from + i, to);
  }
  if (i < count) {
    float padded[kQuantizedBlock] = {};
    std::copy(from + i, from + count, padded);
    quantize_block(format, padded, to);
  }
}

void decode_rows(const CompactMatrix& matrix, int64_t rows, int64_t count, float* to,
                 int64_t to_stride) {
  using enum CompactFormat;
  static constexpr std::array kByFormat = {&decode_rows_of<kBfloat16>, &decode_rows_of<kFloat16>,
                                           &decode_rows_of<kInt8>, &decode_rows_of<kNf4>};
  kByFormat[static_cast<std::size_t>(matrix.format)](matrix, rows, count, to, to_stride);
}

}  // namespace millrace::kernels::MILLRACE_TARGET
