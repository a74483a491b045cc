// GraphStore: one process's access to a graph whose edges and features are divided among the
// GraphShards of all processes. Its results equal those on the whole graph. Thread-safe.
//
// A node's owner samples its neighbours, so only the sample crosses the network. Features of other
// hosts pass through the host cache, BGL's second level. A node's number selects the process of
// this host that caches it, so the host holds no row twice. After a miss the reader fetches the row
// and inserts it, which keeps shards from waiting for each other.
#pragma once

#include <atomic>
#include <cstdint>
#include <functional>
#include <map>
#include <memory>
#include <span>
#include <vector>

#include "millrace/methods/gnn/sampling/graph_shard.h"

namespace millrace::gnn {

// Both by process.
using ShardQueries = std::map<int, ShardQuery>;
using ShardReplies = std::map<int, ShardReply>;
// Returns one reply per query, or throws. Must be thread-safe.
using AskShards = std::function<ShardReplies(const ShardQueries& queries)>;

struct StorePlacement {
  int process = 0;                  // this one
  std::vector<int32_t> owners;      // per node: a process
  std::vector<int> host_processes;  // those of this host, ascending
  double host_cache_share = 0;      // of the graph's nodes
};

// Shared by the threads that answer queries.
std::shared_ptr<GraphShard> make_graph_shard(const Graph& whole, const StorePlacement& placement);

struct StoreCounts {
  int64_t remote_samples = 0;  // nodes whose neighbours another process sampled
  int64_t remote_rows = 0;     // of features, from their owner in another process
  int64_t cache_lookups = 0;
  int64_t cache_hits = 0;
};

class GraphStore final : public FeatureTable {
 public:
  // Keeps no reference to `whole`.
  GraphStore(const Graph& whole, StorePlacement placement, AskShards ask);

  // The labels, the training nodes and the degrees, with this store as the features. It has no
  // edges, so `neighbours.row()` must not be called.
  const Graph& outline() const { return outline_; }

  Adjacency sample(std::span<const Node> nodes, const NeighbourDraw& draw) const;
  int64_t width() const override { return width_; }
  void read(std::span<const Node> nodes, float* out) const override;

  StoreCounts counts() const {
    return {remote_samples_.load(), remote_rows_.load(), cache_lookups_.load(), cache_hits_.load()};
  }

 private:
  struct WantedRow {
    Node node;
    float* out;
  };

  bool is_remote(Node node) const { return placement_.owners[node] != placement_.process; }
  bool uses_cache(Node node) const;
  int process_for(ShardQuery::Kind kind, Node node) const;
  ShardQuery& add_node(ShardQueries& queries, ShardQuery::Kind kind, Node node) const;
  std::vector<WantedRow> fetch(ShardQuery::Kind kind, const std::vector<WantedRow>& rows) const;

  int64_t width_;
  StorePlacement placement_;
  AskShards ask_;
  Graph outline_;
  mutable std::atomic<int64_t> remote_samples_ = 0;
  mutable std::atomic<int64_t> remote_rows_ = 0;
  mutable std::atomic<int64_t> cache_lookups_ = 0;
  mutable std::atomic<int64_t> cache_hits_ = 0;
};

}  // namespace millrace::gnn
