// Conversions between float32 and the 16-bit formats.
#pragma once

#include <cmath>

#include "millrace/model/kernels/float_format.h"
#include "millrace/model/kernels/simd/vector.h"

namespace millrace::kernels::MILLRACE_TARGET {

inline uint16_t load_uint16(const uint8_t* from) {
  uint16_t bits = 0;
  std::memcpy(&bits, from, sizeof(bits));
  return bits;
}

// Loads 16 bits into the upper half of each lane.
inline IntVector load_16_bit_lanes(const uint8_t* from) {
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

inline Vector widen_float16(IntVector bits) {
  constexpr int32_t kExponentOffset = (127 - 15) << 23;
  const IntVector magnitude = (bits & INT32_MAX) >> 3;
  const IntVector normal = magnitude + kExponentOffset;
  const auto subnormal = IntVector(__builtin_convertvector(magnitude, Vector) * 0x1p-37F);
  const IntVector finite = magnitude < (1 << 23) ? subnormal : normal;
  return Vector((magnitude < (31 << 23) ? finite : normal + kExponentOffset) | (bits & INT32_MIN));
}

// Loads min(count, kLanes) elements. The other lanes are zeros.
template <FloatFormat kFormat>
[[gnu::always_inline]] inline Vector load_16_bits(const uint8_t* from, int64_t count) {
  uint8_t padded[2 * kLanes] = {};
  if (count < kLanes) {
    std::copy_n(from, 2 * count, padded);
    from = padded;
  }
  const IntVector bits = load_16_bit_lanes(from);
  return kFormat == FloatFormat::kFloat16 ? widen_float16(bits) : Vector(bits);
}

// Rounds to the nearest value of the narrower type, and ties to even.
[[gnu::always_inline]] inline Vector round_to(FloatFormat format, Vector values) {
  constexpr int32_t kInfinity = 255 << 23;
  if (format == FloatFormat::kFloat32) {
    return values;
  }
  const IntVector magnitude = IntVector(values) & INT32_MAX;
  if (format == FloatFormat::kBfloat16) {
    const IntVector bits = IntVector(magnitude > kInfinity ? broadcast(NAN) : values);
    return Vector((bits + 0x7fff + ((bits >> 16) & 1)) & ~0xffff);
  }
  // The sum with this power of two has the spacing that float16 has at the value.
  const Vector power = Vector(magnitude & kInfinity);
  const Vector shift =
      (power > 0x1p15F ? broadcast(0x1p15F) : maximum(power, broadcast(0x1p-14F))) * 0x1p13F;
  const Vector rounded = (Vector(magnitude) + shift) - shift;
  return Vector(IntVector(rounded > 65504.0F ? broadcast(INFINITY) : rounded) |
                (IntVector(values) & INT32_MIN));
}

// Converts `count` elements of an array, from its element `first` on.
void widen(FloatFormat format, const void* array, int64_t first, int64_t count, float* to);
void narrow(FloatFormat format, const float* from, int64_t count, void* array, int64_t first);

// Shows one row at a time of an array in float32. A row in 16 bits goes through a buffer.
class RowBuffer {
 public:
  RowBuffer(FloatFormat format, int64_t width)
      : format_(format), width_(width), buffer_(is_direct() ? 0 : width) {}

  const float* read(const void* array, int64_t first) const {
    if (is_direct()) {
      return static_cast<const float*>(array) + first;
    }
    widen(format_, array, first, width_, buffer_.data());
    return buffer_.data();
  }

  // Stores the row that `fill(float*)` computes.
  template <typename Fill>
  [[gnu::always_inline]] void write(void* array, int64_t first, const Fill& fill) const {
    fill(is_direct() ? static_cast<float*>(array) + first : buffer_.data());
    if (!is_direct()) {
      narrow(format_, buffer_.data(), width_, array, first);
    }
  }

 private:
  bool is_direct() const { return format_ == FloatFormat::kFloat32; }

  FloatFormat format_;
  int64_t width_;
  Scratch buffer_;
};

}  // namespace millrace::kernels::MILLRACE_TARGET
