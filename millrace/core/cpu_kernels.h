// [train] kernels: whose float32 kernels run on the CPU (docs/reference/kernels.md).
#pragma once

#include <string>

namespace millrace {

enum class CpuKernels {
  kAuto,      // Millrace's, where they are faster
  kDirect,    // the same without Winograd convolution, which rounds more coarsely
  kLibtorch,  // libtorch's, for every operator that it has
  kInt8,      // as kAuto, but quantized weights are multiplied in 8-bit integers
};

inline std::string to_string(CpuKernels kernels) {
  return kernels == CpuKernels::kAuto     ? "auto"
         : kernels == CpuKernels::kDirect ? "direct"
         : kernels == CpuKernels::kInt8   ? "int8"
                                          : "libtorch";
}

}  // namespace millrace
