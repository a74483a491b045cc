// Fusions for convolutional networks. The new operators take every dtype and layout, and are fast
// on channels-last float32. Private to `model`.
#pragma once

#include "millrace/model/ir/graph.h"

namespace millrace::internal {

// Batch norm after use_sync_batch_norm(), batch norm in evaluation mode, and group norm.
bool is_image_norm(const GraphNode& node);

// Replaces each of these, with its residual and activation, by the operators of
// ops/cpu/image_norm.h. The activation's operand is not saved, nor is its result if that is cheap
// to compute again. The norms keep their order, in which replicas exchange their sums.
void fuse_image_norms(LayerGraphs& layer);

// Fuses the backward pass of scaling an image by channel, as squeeze-and-excitation does.
void fuse_image_products(LayerGraphs& layer);

}  // namespace millrace::internal
