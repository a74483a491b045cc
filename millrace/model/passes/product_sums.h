// Adds matrix products to other tensors as they are computed. Private to `model`.
#pragma once

#include "millrace/model/ir/graph.h"

namespace millrace::internal {

// Fuses each aten::mm with an addition that is its only reader, through any reshapes: a residual
// connection, a low-rank adapter, or a sum of input gradients. Passes that look for aten::mm must
// run before this one.
void fuse_product_sums(LayerGraphs& layer);

}  // namespace millrace::internal
