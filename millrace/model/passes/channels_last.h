// Keeps the images of converted layers channels-last. Private to `model`.
//
// A layout is only a tensor's strides. Convolutions, norms and pointwise operators pass it on, also
// to the next layer, so a stage usually converts once.
#pragma once

#include "millrace/model/ir/graph.h"

namespace millrace::internal {

// Whether an operator, such as as_strided, may rely on the strides that it was traced with. Such a
// layer needs contiguous inputs, and keeps its layouts. On the CPU, so does one with mixed
// precision.
bool depends_on_strides(const LayerGraphs& layer, bool for_device);

// Whether the node is batch norm after use_sync_batch_norm, batch norm in evaluation mode, or group
// norm.
bool is_image_norm(const GraphNode& node);

}  // namespace millrace::internal
