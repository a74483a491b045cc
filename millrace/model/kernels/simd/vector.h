// The vector type of the instruction set that is being compiled for. It is the compiler's own, so
// arithmetic, comparisons and ?: work on it, and a * b + c is one fused multiply-add.
#pragma once

#include <algorithm>
#include <cstdint>
#include <cstring>
#include <memory>
#include <new>
#include <utility>

#if defined(__AVX2__)
#include <immintrin.h>
#endif

#ifndef MILLRACE_TARGET
#define MILLRACE_TARGET portable
#endif

namespace millrace::kernels::MILLRACE_TARGET {

#if defined(__AVX512F__)
inline constexpr int64_t kLanes = 16;
#elif defined(__AVX2__)
inline constexpr int64_t kLanes = 8;
#else
inline constexpr int64_t kLanes = 4;
#endif
inline constexpr int64_t kLineFloats = 16;  // in a cache line

using Vector = float __attribute__((vector_size(4 * kLanes)));
using IntVector = int32_t __attribute__((vector_size(4 * kLanes)));

constexpr int64_t divide_up(int64_t count, int64_t unit) { return (count + unit - 1) / unit; }
constexpr int64_t round_up(int64_t count, int64_t unit) { return divide_up(count, unit) * unit; }
// The size of equal blocks, of at most about `most`, that cover `count`.
constexpr int64_t even_block(int64_t count, int64_t most, int64_t unit) {
  return round_up(divide_up(count, divide_up(count, most)), unit);
}

inline Vector broadcast(float value) { return value - Vector{}; }

inline IntVector lane_numbers() {
  return []<int... kLane>(std::integer_sequence<int, kLane...>) { return IntVector{kLane...}; }
  (std::make_integer_sequence<int, kLanes>());
}

// Unlike memcpy, access through this type tells the compiler that only floats change.
using UnalignedVector [[gnu::aligned(4)]] = float __attribute__((vector_size(4 * kLanes)));
static_assert(alignof(UnalignedVector) == 4);  // Clang ignores an alignment after the "="
inline Vector load(const float* from) { return *reinterpret_cast<const UnalignedVector*>(from); }
inline void store(float* to, Vector value) { *reinterpret_cast<UnalignedVector*>(to) = value; }

// The first min(count, kLanes) elements, for count >= 0. The other lanes are loaded as zeros.
inline Vector load(const float* from, int64_t count) {
  if (count >= kLanes) {
    return load(from);
  }
#if defined(__AVX512F__)
  return _mm512_maskz_loadu_ps(static_cast<__mmask16>((1U << count) - 1), from);
#elif defined(__AVX2__)
  return _mm256_maskload_ps(from, __m256i(lane_numbers() < static_cast<int32_t>(count)));
#else
  Vector value{};
  std::memcpy(&value, from, sizeof(float) * count);
  return value;
#endif
}

inline void store(float* to, Vector value, int64_t count) {
  if (count >= kLanes) {
    store(to, value);
    return;
  }
#if defined(__AVX512F__)
  _mm512_mask_storeu_ps(to, static_cast<__mmask16>((1U << count) - 1), value);
#else
  for (int64_t i = 0; i < count; ++i) {  // AMD's masked stores are slower than this
    to[i] = value[i];
  }
#endif
}

// Calls `visit(j, count)` for each vector of a row.
template <typename Visit>
[[gnu::always_inline]] inline void for_vectors(int64_t width, const Visit& visit) {
  int64_t j = 0;
  for (; j + kLanes <= width; j += kLanes) {
    visit(j, kLanes);
  }
  if (j < width) {
    visit(j, width - j);
  }
}

// Gives every lane the combination of all lanes, in pairs.
template <int64_t kDistance = kLanes / 2, typename Lanes, typename Combine>
Lanes across_lanes(Lanes values, const Combine& combine) {
  const Lanes others = [&]<int... kLane>(std::integer_sequence<int, kLane...>) {
    return __builtin_shufflevector(values, values, (kLane ^ kDistance)...);
  }
  (std::make_integer_sequence<int, kLanes>());
  if constexpr (kDistance == 1) {
    return combine(values, others);
  } else {
    return across_lanes<kDistance / 2>(combine(values, others), combine);
  }
}

inline float sum_of_lanes(Vector value) {
  return across_lanes(value, [](Vector a, Vector b) { return a + b; })[0];
}

inline float dot_product(const float* a, const float* b, int64_t count) {
  Vector sums{};
  for (int64_t j = 0; j < count; j += kLanes) {
    sums += load(a + j, count - j) * load(b + j, count - j);
  }
  return sum_of_lanes(sums);
}

inline bool has_nan_lane(Vector value) {
#if defined(__AVX512F__)
  return _mm512_cmp_ps_mask(value, value, _CMP_UNORD_Q) != 0;
#else
  return __builtin_isnan(sum_of_lanes(value)) != 0;  // or two infinities of opposite signs
#endif
}

inline Vector maximum(Vector a, Vector b) { return a > b ? a : b; }  // b if either is NaN

inline float maximum_of_lanes(Vector value) {
  float most = value[0];
  for (int64_t i = 1; i < kLanes; ++i) {
    most = std::max(most, value[i]);
  }
  return most;
}

// Uninitialized floats that start on a cache line.
class Scratch {
 public:
  explicit Scratch(int64_t count) : memory_(new float[count + kLineFloats]) {}
  float* data() const {
    const auto past_line = reinterpret_cast<uintptr_t>(memory_.get()) / sizeof(float) % kLineFloats;
    return memory_.get() + (kLineFloats - past_line);
  }

 private:
  std::unique_ptr<float[]> memory_;
};

}  // namespace millrace::kernels::MILLRACE_TARGET
