// Dropout on a device, in one kernel per pass. Private to `model`.
//
// libtorch's fused kernel draws its own masks. They are seeded by step, site and microbatch, so a
// recomputed pass repeats them, but they are not the CPU's. Those take five operators, and remain
// for masks that are broadcast and where can_fuse_dropout() is false.
#pragma once

#include "millrace/model/layer.h"

namespace millrace::internal {

// False under exact_kernels(), and under tensor parallelism, whose ranks must agree on each mask.
bool can_fuse_dropout(const at::Tensor& input, const LayerContext& context);

// Returns the scaled output and the boolean mask. Each element stays with the probability `keep`.
Tensors fused_dropout(const at::Tensor& input, double keep, const RandomKey& key);

}  // namespace millrace::internal
