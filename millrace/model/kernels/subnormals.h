// Avoids subnormal numbers, each of which costs Intel's cores a hundred cycles.
#pragma once

#if defined(__x86_64__)
#include <xmmintrin.h>
#endif

namespace millrace::kernels {

// While it lives, this thread counts numbers below 1.2e-38 as zero, as the matrix unit does.
class SubnormalsAsZero {
#if defined(__x86_64__)
 public:
  SubnormalsAsZero() { _mm_setcsr(before_ | kBothFlags); }
  ~SubnormalsAsZero() { _mm_setcsr(before_); }
  SubnormalsAsZero(const SubnormalsAsZero&) = delete;
  SubnormalsAsZero& operator=(const SubnormalsAsZero&) = delete;

 private:
  static constexpr unsigned kBothFlags = 0x8040;  // for operands and for results
  unsigned before_ = _mm_getcsr();
#endif
};

}  // namespace millrace::kernels
