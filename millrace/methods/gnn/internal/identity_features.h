// Features for a graph that has none. They only tell the nodes apart, as in Kipf and Welling,
// "Semi-Supervised Classification with Graph Convolutional Networks", ICLR 2017, appendix A.
#pragma once

#include <cstdint>

#include "millrace/methods/gnn/internal/graph_builder.h"

namespace millrace::gnn::internal {

// One-hot vectors for up to 2,048 nodes, and otherwise 128 fixed random signs per node.
void set_identity_features(int64_t num_nodes, GraphParts& parts);

}  // namespace millrace::gnn::internal
