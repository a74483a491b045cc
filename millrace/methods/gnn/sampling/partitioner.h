// BGL's partitioner (Liu et al., NSDI 2023). It coarsens the graph into clusters by breadth-first
// search from many roots, merges tiny clusters, and places each cluster greedily where
//
//   (its neighbours within two hops) x (1 - nodes / capacity) x (1 - training nodes / capacity)
//
// is largest. The paper calls the clusters blocks. Their sizes, the weighting of neighbours and
// the repetition of the placement are Millrace's own.
#pragma once

#include <cstdint>
#include <vector>

#include "millrace/methods/gnn/graph.h"

namespace millrace::gnn {

// Each node's partition.
std::vector<int32_t> bgl_partitions(const Graph& graph, int num_partitions, uint64_t seed);

}  // namespace millrace::gnn
