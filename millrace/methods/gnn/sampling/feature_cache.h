// FeatureCache: a copy of some nodes' features, which saves reads of the graph's FeatureTable.
//
// After Liu et al., "BGL: GPU-Efficient GNN Training by Optimizing Graph Data I/O and
// Preprocessing", NSDI 2023, with one level instead of two. Used by one thread at a time.
#pragma once

#include <cstdint>
#include <span>
#include <string>
#include <vector>

#include "millrace/gnn/graph.h"

namespace millrace::gnn {

class FeatureCache {
 public:
  // Holds `share` of the graph's nodes. Under `policy` "fifo" a missed row replaces the oldest one.
  // "degree" reads the nodes with the most neighbours now, and keeps them. "none" holds nothing.
  // The graph outlives the cache.
  FeatureCache(const Graph& graph, const std::string& policy, double share);

  // Writes what FeatureTable::read() would, and returns the number of hits. `nodes` are distinct.
  // `threads` divide the missed rows among them. If the table throws, the cache is unchanged.
  int64_t read(std::span<const Node> nodes, float* out, int threads = 1);

 private:
  static constexpr Node kAbsent = -1;

  void insert(Node node, const float* row);

  const FeatureTable& table_;
  int64_t width_;
  bool replaces_;
  std::vector<Node> node_in_slot_;
  std::vector<Node> slot_of_node_;
  std::vector<float> rows_;  // by slot
  int64_t oldest_slot_ = 0;
};

}  // namespace millrace::gnn
