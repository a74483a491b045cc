#include "millrace/model/kernels/simd/float_formats.h"

namespace millrace::kernels::MILLRACE_TARGET {
namespace {

using ShortVector = uint16_t __attribute__((vector_size(2 * kLanes)));

// Returns the bits of values that float16 holds exactly, in the lower half of each lane.
IntVector float16_bits(Vector values) {
  constexpr int32_t kExponentOffset = (127 - 15) << 23;
  constexpr int32_t kInfinity = 255 << 23;
  const IntVector magnitude = IntVector(values) & INT32_MAX;
  // In a sum with a half, the last bit is worth the least subnormal number.
  const IntVector subnormal = IntVector(Vector(magnitude) + 0.5F) & 0x3ff;
  const IntVector finite =
      Vector(magnitude) < 0x1p-14F ? subnormal : (magnitude - kExponentOffset) >> 13;
  const IntVector special = 0x7c00 | ((magnitude > kInfinity) & 0x200);
  return (magnitude < kInfinity ? finite : special) | ((IntVector(values) >> 16) & 0x8000);
}

template <FloatFormat kFormat>
[[gnu::always_inline]] inline void store_16_bits(uint16_t* to, Vector values, int64_t count) {
  values = round_to(kFormat, values);
  const ShortVector bits = __builtin_convertvector(
      kFormat == FloatFormat::kFloat16 ? float16_bits(values) : IntVector(values) >> 16,
      ShortVector);
  std::memcpy(to, &bits, sizeof(uint16_t) * count);
}

template <FloatFormat kFormat>
void widen_from(const uint8_t* from, int64_t count, float* to) {
  for_vectors(count, [&](int64_t j, int64_t lanes) {
    store(to + j, load_16_bits<kFormat>(from + 2 * j, lanes), lanes);
  });
}

template <FloatFormat kFormat>
void narrow_to(const float* from, int64_t count, uint16_t* to) {
  for_vectors(count, [&](int64_t j, int64_t lanes) {
    store_16_bits<kFormat>(to + j, load(from + j, lanes), lanes);
  });
}

}  // namespace

[[gnu::flatten]] void widen(FloatFormat format, const void* array, int64_t first, int64_t count,
                            float* to) {
  using enum FloatFormat;
  if (format == kFloat32) {
    std::copy_n(static_cast<const float*>(array) + first, count, to);
    return;
  }
  const uint8_t* from = static_cast<const uint8_t*>(array) + 2 * first;
  format == kFloat16 ? widen_from<kFloat16>(from, count, to)
                     : widen_from<kBfloat16>(from, count, to);
}

[[gnu::flatten]] void narrow(FloatFormat format, const float* from, int64_t count, void* array,
                             int64_t first) {
  using enum FloatFormat;
  if (format == kFloat32) {
    std::copy_n(from, count, static_cast<float*>(array) + first);
    return;
  }
  uint16_t* to = static_cast<uint16_t*>(array) + first;
  format == kFloat16 ? narrow_to<kFloat16>(from, count, to) : narrow_to<kBfloat16>(from, count, to);
}

}  // namespace millrace::kernels::MILLRACE_TARGET
