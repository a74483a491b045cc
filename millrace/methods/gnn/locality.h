// An order of a partition's nodes in which most neighbours are close to each other, so that
// aggregation finds their rows in the processor's cache.
#pragma once

#include "millrace/methods/gnn/layout.h"

namespace millrace::gnn {

// Renumbers the own nodes of a partition of one chunk, cluster by cluster. The halo keeps its
// places, and each node's neighbours and each exchange keep their order. The result depends only on
// the argument.
Partition reordered_for_locality(Partition partition);

}  // namespace millrace::gnn
