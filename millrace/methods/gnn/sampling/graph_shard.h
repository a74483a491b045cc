// GraphShard: what one process holds of BGL's graph store (Liu et al., NSDI 2023). That is the
// edges and features of its own nodes, and its part of the host's feature cache. Thread-safe.
#pragma once

#include <cstdint>
#include <mutex>
#include <span>
#include <vector>

#include "millrace/methods/gnn/graph.h"
#include "millrace/methods/gnn/sampling/fifo_rows.h"
#include "millrace/methods/gnn/sampling/sampler.h"

namespace millrace::gnn {

struct ShardQuery {
  enum class Kind {
    kSample,       // the neighbours of its own nodes
    kRead,         // their features
    kCacheLookup,  // the features of any nodes, as far as they are cached
    kCacheInsert,
  };

  Kind kind = Kind::kRead;
  NeighbourDraw draw = {};  // of kSample
  std::vector<Node> nodes = {};
  std::vector<float> rows = {};  // of kCacheInsert
};

struct ShardReply {
  // Per node of the query: its number of sampled neighbours, or of feature rows (0 for a miss).
  std::vector<int32_t> counts;
  std::vector<Node> neighbours;
  std::vector<float> rows;
};

class GraphShard {
 public:
  // Copies what belongs to `nodes`, which ascend.
  GraphShard(const Graph& graph, std::span<const Node> nodes, int64_t cache_rows);

  // Never waits for another process.
  ShardReply answer(const ShardQuery& query);

 private:
  ShardReply sample(const ShardQuery& query) const;
  ShardReply find_rows(const FifoRows& rows, std::span<const Node> nodes) const;

  int64_t width_;
  Adjacency neighbours_;  // the rows of other nodes are empty
  FifoRows features_;
  std::mutex cache_mutex_;
  FifoRows cache_;
};

}  // namespace millrace::gnn
