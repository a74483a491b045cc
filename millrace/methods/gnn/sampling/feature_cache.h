// FeatureCache: a copy of some nodes' features, which saves reads of the graph's FeatureTable.
//
// After Liu et al., "BGL: GPU-Efficient GNN Training by Optimizing Graph Data I/O and
// Preprocessing", NSDI 2023. This is the first level; graph_shard.h has the second.
// Used by one thread at a time.
#pragma once

#include <cstdint>
#include <span>
#include <string>

#include "millrace/methods/gnn/graph.h"
#include "millrace/methods/gnn/sampling/fifo_rows.h"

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
  const FeatureTable& table_;
  int64_t width_;
  bool replaces_;
  FifoRows rows_;
};

}  // namespace millrace::gnn
