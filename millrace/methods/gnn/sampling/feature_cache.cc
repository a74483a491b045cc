#include "millrace/methods/gnn/sampling/feature_cache.h"

#include <algorithm>
#include <cmath>
#include <future>
#include <memory>
#include <numeric>
#include <utility>

#include "millrace/base/error.h"

namespace millrace::gnn {
namespace {

std::vector<Node> nodes_of_highest_degree(const Adjacency& neighbours, int64_t count) {
  std::vector<Node> nodes(neighbours.num_rows());
  std::iota(nodes.begin(), nodes.end(), 0);
  std::ranges::nth_element(nodes, nodes.begin() + count, {},
                           [&](Node node) { return std::pair(-neighbours.degree(node), node); });
  std::vector<Node> highest(nodes.begin(), nodes.begin() + count);
  std::ranges::sort(highest);
  return highest;
}

void read_in_threads(const FeatureTable& table, std::span<const Node> nodes, float* out,
                     int threads) {
  const auto read_slice = [&](int slice) {
    const int64_t begin = std::ssize(nodes) * slice / threads;
    const int64_t end = std::ssize(nodes) * (slice + 1) / threads;
    table.read(nodes.subspan(begin, end - begin), out + begin * table.width());
  };
  std::vector<std::future<void>> others;
  for (int slice = 1; slice < threads; ++slice) {
    others.push_back(std::async(std::launch::async, read_slice, slice));
  }
  read_slice(0);
  for (std::future<void>& other : others) {
    other.get();
  }
}

int64_t feature_cache_slots(const Graph& graph, const std::string& policy, double share) {
  MILLRACE_CHECK(policy == "fifo" || policy == "degree" || policy == "none", policy);
  MILLRACE_CHECK(share >= 0 && share <= 1);
  return policy == "none" ? 0 : std::llround(share * static_cast<double>(graph.num_nodes()));
}

}  // namespace

FeatureCache::FeatureCache(const Graph& graph, const std::string& policy, double share)
    : table_(*graph.features),
      width_(table_.width()),
      replaces_(policy == "fifo"),
      rows_(graph.num_nodes(), width_, feature_cache_slots(graph, policy, share)) {
  if (policy == "degree") {
    load_feature_rows(table_, nodes_of_highest_degree(graph.neighbours, rows_.capacity()), rows_);
  }
}

int64_t FeatureCache::read(std::span<const Node> nodes, float* out, int threads) {
  if (rows_.capacity() == 0) {
    read_in_threads(table_, nodes, out, threads);
    return 0;
  }
  std::vector<Node> missed;
  std::vector<float*> destinations;
  for (const Node node : nodes) {
    if (const float* row = rows_.find(node)) {
      std::copy_n(row, width_, out);
    } else {
      missed.push_back(node);
      destinations.push_back(out);
    }
    out += width_;
  }
  const auto fetched = std::make_unique_for_overwrite<float[]>(missed.size() * width_);
  read_in_threads(table_, missed, fetched.get(), threads);
  for (int64_t i = 0; i < std::ssize(missed); ++i) {
    const float* row = fetched.get() + i * width_;
    std::copy_n(row, width_, destinations[i]);
    if (replaces_) {
      rows_.insert(missed[i], row);
    }
  }
  return std::ssize(nodes) - std::ssize(missed);
}

}  // namespace millrace::gnn
