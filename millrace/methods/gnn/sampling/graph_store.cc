#include "millrace/methods/gnn/sampling/graph_store.h"

#include <algorithm>
#include <cmath>
#include <utility>

#include "millrace/base/error.h"

namespace millrace::gnn {
namespace {

// Reads one process's reply node by node.
class ShardReplyCursor {
 public:
  // The next node's part of `values`, which has `width` elements per count.
  template <typename T>
  std::span<const T> next(const ShardReply& reply, const std::vector<T>& values, int64_t width) {
    const int64_t size = reply.counts.at(node_++) * width;
    MILLRACE_CHECK(size >= 0 && offset_ + size <= std::ssize(values), "a short reply of a shard");
    return std::span<const T>(values).subspan(std::exchange(offset_, offset_ + size), size);
  }

 private:
  std::size_t node_ = 0;
  int64_t offset_ = 0;
};

}  // namespace

std::shared_ptr<GraphShard> make_graph_shard(const Graph& whole, const StorePlacement& placement) {
  std::vector<Node> own;
  int64_t of_other_hosts = 0;
  for (Node node = 0; node < whole.num_nodes(); ++node) {
    if (placement.owners[node] == placement.process) {
      own.push_back(node);
    } else if (!std::ranges::binary_search(placement.host_processes, placement.owners[node])) {
      ++of_other_hosts;
    }
  }
  const int64_t cache_rows =
      std::llround(placement.host_cache_share * static_cast<double>(whole.num_nodes()) /
                   static_cast<double>(placement.host_processes.size()));
  return std::make_shared<GraphShard>(whole, own, std::min(cache_rows, of_other_hosts));
}

GraphStore::GraphStore(const Graph& whole, StorePlacement placement, AskShards ask)
    : width_(whole.features->width()), placement_(std::move(placement)), ask_(std::move(ask)) {
  outline_.neighbours.offsets = whole.neighbours.offsets;
  outline_.features =
      std::shared_ptr<const FeatureTable>(this, [](const FeatureTable* /*borrowed*/) {});
  outline_.labels = whole.labels;
  outline_.num_classes = whole.num_classes;
  outline_.train = whole.train;
}

Adjacency GraphStore::sample(std::span<const Node> nodes, const NeighbourDraw& draw) const {
  ShardQueries queries;
  for (const Node node : nodes) {
    add_node(queries, ShardQuery::Kind::kSample, node).draw = draw;
  }
  const ShardReplies replies = ask_(queries);
  std::map<int, ShardReplyCursor> cursors;
  Adjacency sampled;
  for (const Node node : nodes) {
    const int process = placement_.owners[node];
    const ShardReply& reply = replies.at(process);
    const std::span<const Node> row = cursors[process].next(reply, reply.neighbours, 1);
    sampled.columns.insert(sampled.columns.end(), row.begin(), row.end());
    sampled.offsets.push_back(std::ssize(sampled.columns));
  }
  remote_samples_ += std::ranges::count_if(nodes, [this](Node node) { return is_remote(node); });
  return sampled;
}

void GraphStore::read(std::span<const Node> nodes, float* out) const {
  std::vector<WantedRow> from_cache;
  std::vector<WantedRow> from_owners;
  for (int64_t i = 0; i < std::ssize(nodes); ++i) {
    (uses_cache(nodes[i]) ? from_cache : from_owners).push_back({nodes[i], out + i * width_});
  }
  const std::vector<WantedRow> missed = fetch(ShardQuery::Kind::kCacheLookup, from_cache);
  from_owners.insert(from_owners.end(), missed.begin(), missed.end());
  fetch(ShardQuery::Kind::kRead, from_owners);
  ShardQueries insertions;
  for (const WantedRow& row : missed) {
    std::vector<float>& rows = add_node(insertions, ShardQuery::Kind::kCacheInsert, row.node).rows;
    rows.insert(rows.end(), row.out, row.out + width_);
  }
  ask_(insertions);
  cache_lookups_ += std::ssize(from_cache);
  cache_hits_ += std::ssize(from_cache) - std::ssize(missed);
  remote_rows_ += std::ranges::count_if(
      from_owners, [this](const WantedRow& row) { return is_remote(row.node); });
}

bool GraphStore::uses_cache(Node node) const {
  return placement_.host_cache_share > 0 &&
         !std::ranges::binary_search(placement_.host_processes, placement_.owners[node]);
}

int GraphStore::process_for(ShardQuery::Kind kind, Node node) const {
  if (kind == ShardQuery::Kind::kSample || kind == ShardQuery::Kind::kRead) {
    return placement_.owners[node];
  }
  return placement_.host_processes[node % std::ssize(placement_.host_processes)];
}

ShardQuery& GraphStore::add_node(ShardQueries& queries, ShardQuery::Kind kind, Node node) const {
  ShardQuery& query = queries[process_for(kind, node)];
  query.kind = kind;
  query.nodes.push_back(node);
  return query;
}

// Writes the rows that the shards have, and returns the others.
std::vector<GraphStore::WantedRow> GraphStore::fetch(ShardQuery::Kind kind,
                                                     const std::vector<WantedRow>& rows) const {
  ShardQueries queries;
  for (const WantedRow& row : rows) {
    add_node(queries, kind, row.node);
  }
  const ShardReplies replies = ask_(queries);
  std::map<int, ShardReplyCursor> cursors;
  std::vector<WantedRow> missed;
  for (const WantedRow& row : rows) {
    const int process = process_for(kind, row.node);
    const ShardReply& reply = replies.at(process);
    const std::span<const float> values = cursors[process].next(reply, reply.rows, width_);
    if (values.empty()) {
      missed.push_back(row);
    } else {
      std::copy_n(values.data(), width_, row.out);
    }
  }
  return missed;
}

}  // namespace millrace::gnn
