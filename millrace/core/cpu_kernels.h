// [train] kernels: whose float32 kernels run on the CPU (docs/performance.md).
#pragma once

#include <string>

namespace millrace {

enum class CpuKernels {
  kAuto,      // Millrace's, where they are faster
  kDirect,    // the same without Winograd convolution, which rounds more coarsely
  kLibtorch,  // libtorch's, for every operator that it has
};

inline std::string to_string(CpuKernels kernels) {
  return kernels == CpuKernels::kAuto     ? "auto"
         : kernels == CpuKernels::kDirect ? "direct"
                                          : "libtorch";
}

}  // namespace millrace
