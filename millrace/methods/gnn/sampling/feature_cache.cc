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

}  // namespace

FeatureCache::FeatureCache(const Graph& graph, const std::string& policy, double share)
    : table_(*graph.features), width_(table_.width()), replaces_(policy == "fifo") {
  MILLRACE_CHECK(policy == "fifo" || policy == "degree" || policy == "none", policy);
  MILLRACE_CHECK(share >= 0 && share <= 1);
  const int64_t capacity = std::llround(share * static_cast<double>(graph.num_nodes()));
  if (policy == "none" || capacity == 0) {
    return;
  }
  slot_of_node_.assign(graph.num_nodes(), kAbsent);
  rows_.resize(capacity * width_);
  if (replaces_) {
    node_in_slot_.assign(capacity, kAbsent);
    return;
  }
  node_in_slot_ = nodes_of_highest_degree(graph.neighbours, capacity);
  table_.read(node_in_slot_, rows_.data());
  for (Node slot = 0; slot < capacity; ++slot) {
    slot_of_node_[node_in_slot_[slot]] = slot;
  }
}

int64_t FeatureCache::read(std::span<const Node> nodes, float* out, int threads) {
  if (node_in_slot_.empty()) {
    read_in_threads(table_, nodes, out, threads);
    return 0;
  }
  std::vector<Node> missed;
  std::vector<float*> destinations;
  for (const Node node : nodes) {
    if (const Node slot = slot_of_node_[node]; slot != kAbsent) {
      std::copy_n(rows_.data() + slot * width_, width_, out);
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
      insert(missed[i], row);
    }
  }
  return std::ssize(nodes) - std::ssize(missed);
}

void FeatureCache::insert(Node node, const float* row) {
  if (const Node evicted = std::exchange(node_in_slot_[oldest_slot_], node); evicted != kAbsent) {
    slot_of_node_[evicted] = kAbsent;
  }
  slot_of_node_[node] = static_cast<Node>(oldest_slot_);
  std::copy_n(row, width_, rows_.data() + oldest_slot_ * width_);
  oldest_slot_ = (oldest_slot_ + 1) % std::ssize(node_in_slot_);
}

}  // namespace millrace::gnn
