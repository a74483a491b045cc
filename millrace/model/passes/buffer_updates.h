// Batch norm on the kernel that PyTorch would choose, such as cuDNN's, and without copies of its
// buffers. Private to `model`.
#pragma once

#include "millrace/model/ir/graph.h"

namespace millrace::internal {

// Lets batch norm and counters overwrite the buffers that nothing else reads, and returns these.
// Such a buffer's update may then be the buffer itself. Follows use_sync_batch_norm().
ValueSet update_buffers_in_place(LayerGraphs& layer);

}  // namespace millrace::internal
