// Which replica owns which nodes, and which of a step's nodes each replica trains on.
#pragma once

#include <cstdint>
#include <span>
#include <string>
#include <vector>

#include "millrace/methods/gnn/graph.h"

namespace millrace::gnn {

// Each node's partition. `partitioner` is "bgl", "random" or "metis". Equal arguments give an equal
// result.
std::vector<int32_t> place_nodes(const Graph& graph, const std::string& partitioner,
                                 int num_partitions, uint64_t seed);

// How far a partition's training nodes are from an even share at most, as a fraction of that share.
double training_imbalance(const Graph& graph, std::span<const int32_t> owners, int num_partitions);

// Cuts a step's nodes into `replicas` x `microbatches` even parts, the larger ones first. Part j is
// for replica j % replicas. A replica gets the nodes that it owns as far as its parts have room,
// and the others fill the room that is left.
std::vector<std::vector<Node>> split_step(std::span<const Node> nodes,
                                          std::span<const int32_t> owners, int replicas,
                                          int microbatches);

}  // namespace millrace::gnn
