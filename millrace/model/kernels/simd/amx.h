// The instructions of Intel's matrix unit, AMX. Its eight registers hold 16 rows of 64 bytes each.
// Only code that has asked has_matrix_unit() may use them.
#pragma once

#include <array>
#include <cstdint>

#include "millrace/model/kernels/simd/vector.h"

#if defined(__AVX512F__)
namespace millrace::kernels::MILLRACE_TARGET::amx {

inline constexpr int64_t kRows = 16;
inline constexpr int64_t kRowBytes = 64;

// Configures the calling thread's registers while it lives.
class Session {
 public:
  Session() {
    struct alignas(kRowBytes) {
      std::array<uint8_t, 16> palette = {1};
      std::array<uint16_t, 16> row_bytes = {};
      std::array<uint8_t, 16> rows = {};
    } config;
    std::fill_n(config.row_bytes.begin(), 8, kRowBytes);
    std::fill_n(config.rows.begin(), 8, kRows);
    asm volatile("ldtilecfg %0" : : "m"(config));
  }
  ~Session() { asm volatile("tilerelease"); }
  Session(const Session&) = delete;
  Session& operator=(const Session&) = delete;
};

template <int kRegister>
[[gnu::always_inline]] inline void load(const void* from) {
  asm volatile("tileloadd (%0,%1,1), %%tmm%c2"
               :
               : "r"(from), "r"(kRowBytes), "i"(kRegister)
               : "memory");
}

// For data that is used once before it would leave the L1 cache.
template <int kRegister>
[[gnu::always_inline]] inline void load_once(const void* from) {
  asm volatile("tileloaddt1 (%0,%1,1), %%tmm%c2"
               :
               : "r"(from), "r"(kRowBytes), "i"(kRegister)
               : "memory");
}

// Adds left x right to `kSum`. A row of `kLeft` and a column of `kRight` have 32 bfloat16 values or
// 64 signed bytes, in words of 32 bits.
template <bool kIntegers, int kSum, int kLeft, int kRight>
[[gnu::always_inline]] inline void multiply() {
  if constexpr (kIntegers) {
    asm volatile("tdpbssd %%tmm%c2, %%tmm%c1, %%tmm%c0" : : "i"(kSum), "i"(kLeft), "i"(kRight));
  } else {
    asm volatile("tdpbf16ps %%tmm%c2, %%tmm%c1, %%tmm%c0" : : "i"(kSum), "i"(kLeft), "i"(kRight));
  }
}

// Registers 0 to 3 hold 32 x 32 sums. Registers 4 and 5 hold 32 rows of the left operand, and 6 and
// 7 hold 32 columns of the right one. In memory, the second of such a pair follows the first.
inline constexpr int64_t kRegisterWords = kRows * kRowBytes / 4;

[[gnu::always_inline]] inline void clear_sums() {
  asm volatile("tilezero %tmm0; tilezero %tmm1; tilezero %tmm2; tilezero %tmm3");
}

template <bool kIntegers>
[[gnu::always_inline]] inline void multiply_pairs(const float* left, const float* right) {
  load<6>(right);
  load_once<4>(left);
  multiply<kIntegers, 0, 4, 6>();
  load<7>(right + kRegisterWords);
  multiply<kIntegers, 1, 4, 7>();
  load_once<5>(left + kRegisterWords);
  multiply<kIntegers, 2, 5, 6>();
  multiply<kIntegers, 3, 5, 7>();
}

[[gnu::always_inline]] inline void multiply_with_left(const float* left) {
  load_once<4>(left);
  multiply<false, 0, 4, 6>();
  multiply<false, 1, 4, 7>();
  load_once<5>(left + kRegisterWords);
  multiply<false, 2, 5, 6>();
  multiply<false, 3, 5, 7>();
}

[[gnu::always_inline]] inline void multiply_with_right(const float* right) {
  load<6>(right);
  multiply<false, 0, 4, 6>();
  multiply<false, 2, 5, 6>();
  load<7>(right + kRegisterWords);
  multiply<false, 1, 4, 7>();
  multiply<false, 3, 5, 7>();
}

// Writes 32 rows of 32 words.
[[gnu::always_inline]] inline void store_sums(void* to) {
  asm volatile(
      "tilestored %%tmm0, (%0,%1,1); tilestored %%tmm1, 64(%0,%1,1);"
      "tilestored %%tmm2, 2048(%0,%1,1); tilestored %%tmm3, 2112(%0,%1,1)"
      :
      : "r"(to), "r"(2 * kRowBytes)
      : "memory");
}

}  // namespace millrace::kernels::MILLRACE_TARGET::amx
#endif
