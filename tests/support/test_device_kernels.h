// Gives the test device the fused kernels that libtorch has for CUDA, but not for the CPU.
//
// Its attention kernel draws dropout masks from the device's generator. Like CUDA's, it declines
// some calls: grouped keys together with a mask, and heads of odd width. It also takes float64.
#pragma once

namespace millrace::testing {

// Called once, by test_device().
void register_fused_kernels();

}  // namespace millrace::testing
