// Runs an elementwise loop with AVX2 where the processor has it. No operation is fused or
// reordered, so the bits are those of the portable code.
#pragma once

namespace millrace::internal {

#ifdef __x86_64__
template <typename Loop>
[[gnu::target("avx2"), gnu::flatten]] auto run_with_avx2(const Loop& loop) {
  return loop();
}
#endif

template <typename Loop>
auto run_wide_loop(const Loop& loop) {
#ifdef __x86_64__
  if (__builtin_cpu_supports("avx2")) {
    return run_with_avx2(loop);
  }
#endif
  return loop();
}

}  // namespace millrace::internal
