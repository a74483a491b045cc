// Attention on the fused kernel that PyTorch would choose for the tensors at hand. Private to
// `model`.
//
// Such a kernel draws its own dropout masks. They are seeded by step, site and microbatch, so a
// recomputed pass repeats them, but they are not the CPU's. Attention stays unfused where no kernel
// fits, where tensor parallelism does not divide its heads, and with dropout under exact_kernels().
#pragma once

#include <ATen/core/Tensor.h>

namespace millrace::internal {

// Their arguments are in the places of AttentionCall::Argument. A Tape replaces the log-sum-exp.
inline constexpr const char* kFusedAttention = "millrace::fused_attention";
inline constexpr const char* kFusedAttentionBackward = "millrace::fused_attention_backward";

// Returns the tensor that stands for `is_causal` when these operators get it as their mask.
const at::Tensor& causal_mask_tag();
// Likewise for a mask that hides nothing.
const at::Tensor& open_mask_tag();

}  // namespace millrace::internal
