#include "millrace/model/kernels/compact.h"

#include <bit>
#include <cmath>

#include "millrace/model/kernels/simd/float_formats.h"

namespace millrace::kernels::MILLRACE_TARGET {
namespace {

constexpr float kLargestLevel = 127;
constexpr int64_t kHalfBlock = kQuantizedBlock / 2;

float widen_bfloat16(uint16_t bits) { return std::bit_cast<float>(uint32_t{bits} << 16); }

uint16_t round_to_bfloat16(float value) {
  return static_cast<uint16_t>((std::bit_cast<uint32_t>(value) + 0x8000) >> 16);
}

Vector load_float16_scale(const uint8_t* from) {
  return widen_float16((IntVector{} + load_uint16(from)) << 16);
}

float load_float32_scale(const uint8_t* from) {
  float scale = 0;
  std::memcpy(&scale, from, sizeof(scale));
  return scale;
}

Vector to_floats(IntVector numbers) { return __builtin_convertvector(numbers, Vector); }

// Loads one unsigned byte per lane.
IntVector load_byte_lanes(const uint8_t* from) {
#if defined(__AVX512F__)
  const __m128i bytes = _mm_loadu_si128(reinterpret_cast<const __m128i*>(from));
  return IntVector(_mm512_maskz_cvtepu8_epi32(0xffff, bytes));
#elif defined(__AVX2__)
  return IntVector(_mm256_cvtepu8_epi32(_mm_loadl_epi64(reinterpret_cast<const __m128i*>(from))));
#else
  IntVector lanes{};
  for (int64_t i = 0; i < kLanes; ++i) {
    lanes[i] = from[i];
  }
  return lanes;
#endif
}

// Loads half a byte per lane, the upper half first.
IntVector load_nibble_lanes(const uint8_t* from) {
  uint8_t doubled[16] = {};
#if defined(__AVX2__)
  int64_t packed = 0;
  std::memcpy(&packed, from, kLanes / 2);
  const __m128i bytes = _mm_cvtsi64_si128(packed);
  _mm_storeu_si128(reinterpret_cast<__m128i*>(doubled), _mm_unpacklo_epi8(bytes, bytes));
#else
  for (int64_t i = 0; i < kLanes; ++i) {
    doubled[i] = from[i / 2];
  }
#endif
  return (load_byte_lanes(doubled) >> ((~lane_numbers() & 1) * 4)) & 15;
}

// Loads the levels of a block's elements from `first` on. The format is kInt8 or kNf4.
template <CompactFormat kFormat>
IntVector load_levels(const uint8_t* codes, int64_t first) {
  constexpr bool kIsNf4 = kFormat == CompactFormat::kNf4;
  const int shift = first < kHalfBlock ? 0 : 4;
  codes += kIsNf4 ? first % kHalfBlock : first;
#if defined(__AVX2__)
  const auto* address = reinterpret_cast<const __m128i*>(codes);
  __m128i bytes = kLanes == 16 ? _mm_loadu_si128(address) : _mm_loadl_epi64(address);
  if (kIsNf4) {
    bytes = _mm_shuffle_epi8(_mm_loadu_si128(reinterpret_cast<const __m128i*>(kNf4Levels.data())),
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

Vector bnb_levels(CompactFormat format, IntVector codes) {
  const float* levels = (format == CompactFormat::kBnbNf4 ? kBnbNf4Levels : kBnbFp4Levels).data();
#if defined(__AVX512F__)
  return _mm512_maskz_permutexvar_ps(0xffff, __m512i(codes), load(levels));
#elif defined(__AVX2__)
  const Vector low = _mm256_permutevar8x32_ps(load(levels), __m256i(codes));
  const Vector high = _mm256_permutevar8x32_ps(load(levels + kLanes), __m256i(codes));
  return codes < 8 ? low : high;
#else
  Vector values{};
  for (int64_t i = 0; i < kLanes; ++i) {
    values[i] = levels[codes[i]];
  }
  return values;
#endif
}

// Its bits are those of a float16 whose exponent has a bias that is smaller by 8.
Vector widen_float8(IntVector codes) {
  const IntVector magnitude = codes & 127;
  const Vector value = widen_float16((codes & 128) << 24 | magnitude << 23) * 256.0F;
  return magnitude == 127 ? broadcast(NAN) : value;
}

// The functions below decode a block's elements from `first` on, which is a multiple of kLanes.

// Reads 5-bit codes: the fifth bit of each, and then the lower four bits as in kNf4.
IntVector load_gguf_q5_codes(const uint8_t* codes, int64_t first) {
  const int shift = first < kHalfBlock ? 0 : 4;
  const IntVector low = (load_byte_lanes(codes + 4 + first % kHalfBlock) >> shift) & 15;
  const int fifth_bits = load_uint16(codes + first / kHalfBlock * 2) >> (first % kHalfBlock);
  const IntVector high = ((IntVector{} + fifth_bits) >> lane_numbers()) & 1;
  return low | high << 4;
}

// Q5_0 has a float16 scale before its codes.
Vector decode_gguf_q5(const uint8_t* block, int64_t first) {
  return load_float16_scale(block) * to_floats(load_gguf_q5_codes(block + 2, first) - 16);
}

// Q5_1 has a float16 scale and a float16 offset before its codes.
Vector decode_gguf_q5_offset(const uint8_t* block, int64_t first) {
  return load_float16_scale(block) * to_floats(load_gguf_q5_codes(block + 4, first)) +
         load_float16_scale(block + 2);
}

// Q4_K has two float16 factors, a 6-bit scale and minimum for each group of 32 elements, and the
// codes. Two groups share 32 bytes. Before the codes, Q5_K has 32 bytes with each group's fifth
// bits. The products are exact, so a fused multiply-add changes no result.
template <bool kHasFifthBits>
Vector decode_gguf_groups(const uint8_t* block, int64_t first) {
  const int64_t group = first / 32;
  const uint8_t* packed = block + 4 + group % 4;
  const int scale = group < 4 ? packed[0] & 63 : (packed[8] & 15) | (packed[0] >> 6) << 4;
  const int minimum = group < 4 ? packed[4] & 63 : packed[8] >> 4 | (packed[4] >> 6) << 4;
  const int shift = group % 2 == 0 ? 0 : 4;
  const uint8_t* low = block + (kHasFifthBits ? 48 : 16);
  IntVector codes = (load_byte_lanes(low + group / 2 * 32 + first % 32) >> shift) & 15;
  if constexpr (kHasFifthBits) {
    codes |= ((load_byte_lanes(block + 16 + first % 32) >> static_cast<int>(group)) & 1) << 4;
  }
  return load_float16_scale(block) * static_cast<float>(scale) * to_floats(codes) -
         load_float16_scale(block + 2) * static_cast<float>(minimum);
}

// The codes' lower four bits and their upper two, each in two halves of 128 elements; an 8-bit
// scale for every 16 elements; and a float16 factor.
Vector decode_gguf_q6_k(const uint8_t* block, int64_t first) {
  const int64_t half = first / 128;
  const auto place = static_cast<int>(first % 128);
  const IntVector low = (load_byte_lanes(block + half * 64 + place % 64) >> (place / 64 * 4)) & 15;
  const IntVector high =
      (load_byte_lanes(block + 128 + half * 32 + place % 32) >> (place / 32 * 2)) & 3;
  const auto scale = static_cast<float>(static_cast<int8_t>(block[192 + first / 16]));
  return load_float16_scale(block + 208) * scale * to_floats((low | high << 4) - 32);
}

template <CompactFormat kFormat>
[[gnu::always_inline]] inline Vector decode_in_block(const uint8_t* block, int64_t first) {
  using enum CompactFormat;
  if constexpr (kFormat == kInt8 || kFormat == kNf4) {
    return to_floats(load_levels<kFormat>(block + 2, first)) * widen_bfloat16(load_uint16(block));
  } else if constexpr (kFormat == kBnbInt8) {
    return to_floats(load_levels<kInt8>(block + 4, first)) * load_float32_scale(block);
  } else if constexpr (kFormat == kBnbNf4 || kFormat == kBnbFp4) {
    return bnb_levels(kFormat, load_nibble_lanes(block + 4 + first / 2)) *
           load_float32_scale(block);
  } else if constexpr (kFormat == kFp8) {
    return widen_float8(load_byte_lanes(block + 4 + first)) * load_float32_scale(block);
  } else if constexpr (kFormat == kGgufQ8) {
    return to_floats(load_levels<kInt8>(block + 2, first)) * load_float16_scale(block);
  } else if constexpr (kFormat == kGgufQ5) {
    return decode_gguf_q5(block, first);
  } else if constexpr (kFormat == kGgufQ5Offset) {
    return decode_gguf_q5_offset(block, first);
  } else if constexpr (kFormat == kGgufQ4K || kFormat == kGgufQ5K) {
    return decode_gguf_groups<kFormat == kGgufQ5K>(block, first);
  } else {
    return decode_gguf_q6_k(block, first);
  }
}

// Decodes `count` elements of a row whose blocks end within vectors, as those of odd shapes do.
Vector decode_across_blocks(const CompactMatrix& matrix, const uint8_t* row, int64_t first,
                            int64_t count) {
  const CompactBlock size = compact_block(matrix.format, matrix.block_elements);
  const bool is_fp8 = matrix.format == CompactFormat::kFp8;
  const bool is_int8 = matrix.format == CompactFormat::kBnbInt8;
  IntVector codes{};
  Vector scales{};
  for (int64_t i = 0; i < count; ++i) {
    const uint8_t* block = row + (first + i) / size.elements * size.bytes;
    const int64_t place = (first + i) % size.elements;
    codes[i] = is_fp8 || is_int8 ? block[4 + place]
                                 : (block[4 + place / 2] >> (place % 2 == 0 ? 4 : 0)) & 15;
    scales[i] = load_float32_scale(block);
  }
  if (is_int8) {
    return to_floats((codes ^ 128) - 128) * scales;  // extends the sign
  }
  return (is_fp8 ? widen_float8(codes) : bnb_levels(matrix.format, codes)) * scales;
}

// Goes down a few rows at a time, which share the position in their blocks.
template <CompactFormat kFormat>
void decode_rows_of(const CompactMatrix matrix, int64_t rows, int64_t count, float* to,
                    int64_t to_stride) {
  constexpr int64_t kRowsAtOnce = 8;
  const CompactBlock size = compact_block(kFormat, matrix.block_elements);
  for (int64_t first = 0; first < rows; first += kRowsAtOnce) {
    const auto decode = [&](int64_t j, int64_t lanes) __attribute__((always_inline)) {
      const int64_t column = matrix.offset + j;
      const int64_t block_start = column / size.elements * size.bytes;
      const int64_t place = column % size.elements;
      for (int64_t i = first; i < std::min(rows, first + kRowsAtOnce); ++i) {
        const uint8_t* row = matrix.data + i * matrix.stride_bytes;
        Vector values{};
        if constexpr (kFormat == CompactFormat::kBfloat16) {
          values = load_16_bits<FloatFormat::kBfloat16>(row + block_start, lanes);
        } else if constexpr (kFormat == CompactFormat::kFloat16) {
          values = load_16_bits<FloatFormat::kFloat16>(row + block_start, lanes);
        } else if (has_any_block(kFormat) && size.elements % kLanes != 0) {
          values = decode_across_blocks(matrix, row, column, lanes);
        } else {
          values = decode_in_block<kFormat>(row + block_start, place);
        }
        store(to + i * to_stride + j,
              round_to(matrix.roundings[1], round_to(matrix.roundings[0], values)), lanes);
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

// Returns the element of the largest magnitude, which is not finite if any element is not.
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
  static constexpr std::array kByFormat = {
      &decode_rows_of<kBfloat16>, &decode_rows_of<kFloat16>,      &decode_rows_of<kInt8>,
      &decode_rows_of<kNf4>,      &decode_rows_of<kBnbNf4>,       &decode_rows_of<kBnbFp4>,
      &decode_rows_of<kBnbInt8>,  &decode_rows_of<kFp8>,          &decode_rows_of<kGgufQ8>,
      &decode_rows_of<kGgufQ5>,   &decode_rows_of<kGgufQ5Offset>, &decode_rows_of<kGgufQ4K>,
      &decode_rows_of<kGgufQ5K>,  &decode_rows_of<kGgufQ6K>};
  kByFormat[static_cast<std::size_t>(matrix.format)](matrix, rows, count, to, to_stride);
}

}  // namespace millrace::kernels::MILLRACE_TARGET
