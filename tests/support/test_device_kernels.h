// Gives the test device the fused kernels that libtorch has for CUDA, but not for the CPU.
//
// Its attention kernel draws dropout masks from the device's generator. Like CUDA's, it declines
// some calls: grouped keys together with a mask, and heads of odd width. It also takes float64.
#pragma once

#include <cstdint>

namespace millrace::testing {

// Called once, by test_device().
void register_fused_kernels();

// Forward calls of the attention kernel since the last call, by their arguments.
struct AttentionCounts {
  int64_t causal = 0;
  int64_t masked = 0;
  int64_t grouped = 0;
};
AttentionCounts take_attention_counts();

}  // namespace millrace::testing
