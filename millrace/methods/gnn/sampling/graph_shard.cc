#include "millrace/methods/gnn/sampling/graph_shard.h"

#include <numeric>
#include <utility>

#include "millrace/base/error.h"

namespace millrace::gnn {

GraphShard::GraphShard(const Graph& graph, std::span<const Node> nodes, int64_t cache_rows)
    : width_(graph.features->width()),
      features_(graph.num_nodes(), width_, std::ssize(nodes)),
      cache_(graph.num_nodes(), width_, cache_rows) {
  std::vector<int64_t>& offsets = neighbours_.offsets;
  offsets.resize(graph.num_nodes() + 1);
  for (const Node node : nodes) {
    offsets[node + 1] = graph.neighbours.degree(node);
  }
  std::partial_sum(offsets.begin(), offsets.end(), offsets.begin());
  neighbours_.columns.reserve(offsets.back());
  for (const Node node : nodes) {
    const std::span<const Node> row = graph.neighbours.row(node);
    neighbours_.columns.insert(neighbours_.columns.end(), row.begin(), row.end());
  }
  load_feature_rows(*graph.features, nodes, features_);
}

ShardReply GraphShard::answer(const ShardQuery& query) {
  using Kind = ShardQuery::Kind;
  const bool needs_owner = query.kind == Kind::kSample || query.kind == Kind::kRead;
  for (const Node node : query.nodes) {
    MILLRACE_CHECK(node >= 0 && node < neighbours_.num_rows(), "a query for an unknown node");
    MILLRACE_CHECK(!needs_owner || features_.find(node) != nullptr,
                   "a query for a node of another process");
  }
  if (needs_owner) {
    return query.kind == Kind::kSample ? sample(query) : find_rows(features_, query.nodes);
  }
  const std::lock_guard lock(cache_mutex_);
  if (query.kind == Kind::kCacheLookup) {
    return find_rows(cache_, query.nodes);
  }
  MILLRACE_CHECK(std::ssize(query.rows) == std::ssize(query.nodes) * width_);
  for (int64_t i = 0; i < std::ssize(query.nodes); ++i) {
    cache_.insert(query.nodes[i], query.rows.data() + i * width_);
  }
  return {};
}

ShardReply GraphShard::sample(const ShardQuery& query) const {
  Adjacency sampled = sample_neighbours(neighbours_, query.nodes, query.draw);
  ShardReply reply;
  for (int64_t row = 0; row < sampled.num_rows(); ++row) {
    reply.counts.push_back(static_cast<int32_t>(sampled.degree(row)));
  }
  reply.neighbours = std::move(sampled.columns);
  return reply;
}

ShardReply GraphShard::find_rows(const FifoRows& rows, std::span<const Node> nodes) const {
  ShardReply reply;
  reply.rows.reserve(nodes.size() * width_);
  for (const Node node : nodes) {
    const float* row = rows.find(node);
    reply.counts.push_back(row == nullptr ? 0 : 1);
    if (row != nullptr) {
      reply.rows.insert(reply.rows.end(), row, row + width_);
    }
  }
  return reply;
}

}  // namespace millrace::gnn
