// Millrace's float32 kernels for the CPU work on plain arrays, in the calling thread. The sources
// in simd/ are compiled once per instruction set, each time into a namespace of that name. A Kernel
// calls the version for the widest set that the processor has.
//
// Equal arguments give equal bits on one instruction set.
//
// - All multiplications run in one register tile (simd/tile.h), or are encoded for narrower
//   instructions (simd/encoded_product.h).
// - train/prepare/kernel_choice puts tuned schedules into the Model before it is profiled, and into
//   the plan. Operators look them up by shape and layout (kernels/tuned). `millrace tune` finds its
//   tasks by watching these lookups during a step.
#pragma once

#include <array>
#include <cstddef>
#include <type_traits>
#include <vector>

namespace millrace::kernels {

enum class InstructionSet { kPortable, kAvx2, kAvx512 };

const char* name_of(InstructionSet set);  // "portable", "avx2", "avx512"
// Those that this processor has, from the narrowest to the widest.
const std::vector<InstructionSet>& instruction_sets();
// Whether it has AVX2 or more. The portable products are slower than those of BLAS and oneDNN.
inline bool has_wide_vectors() { return instruction_sets().size() > 1; }

template <typename Signature>
struct Kernel;

template <typename Result, typename... Parameters>
struct Kernel<Result(Parameters...)> {
  using Function = Result(Parameters...);
  std::array<Function*, 3> versions;

  Function& on(InstructionSet set) const { return *versions[static_cast<std::size_t>(set)]; }
  Result operator()(Parameters... arguments) const {
    return on(instruction_sets().back())(arguments...);
  }
};

}  // namespace millrace::kernels

// Declares the Kernel `name` and its versions, which a source in simd/ defines.
#if defined(__x86_64__)
#define MILLRACE_KERNEL(name, ...)        \
  namespace portable {                    \
  std::type_identity_t<__VA_ARGS__> name; \
  }                                       \
  namespace avx2 {                        \
  std::type_identity_t<__VA_ARGS__> name; \
  }                                       \
  namespace avx512 {                      \
  std::type_identity_t<__VA_ARGS__> name; \
  }                                       \
  inline constexpr Kernel<__VA_ARGS__> name = {{&portable::name, &avx2::name, &avx512::name}}
#else
#define MILLRACE_KERNEL(name, ...)        \
  namespace portable {                    \
  std::type_identity_t<__VA_ARGS__> name; \
  }                                       \
  inline constexpr Kernel<__VA_ARGS__> name = {{&portable::name}}
#endif
