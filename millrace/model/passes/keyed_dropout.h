// Dropout on a device, in one kernel per pass. Private to `model`.
//
// libtorch's fused kernel draws its own masks. They are seeded by step, site and microbatch, so a
// recomputed pass repeats them, but they are not the CPU's. Those take five operators, and remain
// for masks that are broadcast and where can_fuse_dropout() is false.
#pragma once

#include "millrace/model/ir/graph.h"
#include "millrace/model/layer.h"

namespace millrace::internal {

// Not under exact_kernels(), nor under tensor parallelism, whose ranks must agree on each mask.
bool can_fuse_dropout(const at::Tensor& input, const LayerContext& context);

// The scaled output and the boolean mask. Each element stays with the probability `keep`.
Tensors fused_dropout(const at::Tensor& input, double keep, const RandomKey& key);

// Rewrites builtin dropout, and that of converted layers, which is traced as
// x * (cast(uniform < keep) / keep). The layer then saves a boolean mask for its backward pass.
void use_keyed_dropout(LayerGraphs& layer);

}  // namespace millrace::internal
