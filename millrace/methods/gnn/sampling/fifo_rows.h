// FifoRows: the feature rows of the nodes that were inserted last. Used by one thread at a time.
#pragma once

#include <algorithm>
#include <cstdint>
#include <span>
#include <utility>
#include <vector>

#include "millrace/methods/gnn/graph.h"

namespace millrace::gnn {

class FifoRows {
 public:
  FifoRows(int64_t num_nodes, int64_t width, int64_t slots)
      : width_(width),
        node_in_slot_(slots, kAbsent),
        slot_of_node_(slots > 0 ? num_nodes : 0, kAbsent),
        rows_(slots * width) {}

  int64_t capacity() const { return std::ssize(node_in_slot_); }

  // Null if the node is absent. Valid until the next insert().
  const float* find(Node node) const {
    const Node slot = slot_of_node_.empty() ? kAbsent : slot_of_node_[node];
    return slot == kAbsent ? nullptr : rows_.data() + slot * width_;
  }

  // Replaces the oldest row, unless the node is there already.
  void insert(Node node, const float* row) {
    if (capacity() == 0 || slot_of_node_[node] != kAbsent) {
      return;
    }
    if (const Node evicted = std::exchange(node_in_slot_[oldest_slot_], node); evicted != kAbsent) {
      slot_of_node_[evicted] = kAbsent;
    }
    slot_of_node_[node] = static_cast<Node>(oldest_slot_);
    std::copy_n(row, width_, rows_.data() + oldest_slot_ * width_);
    oldest_slot_ = (oldest_slot_ + 1) % capacity();
  }

 private:
  static constexpr Node kAbsent = -1;

  int64_t width_;
  std::vector<Node> node_in_slot_;
  std::vector<Node> slot_of_node_;
  std::vector<float> rows_;  // by slot
  int64_t oldest_slot_ = 0;
};

// Inserts the rows of `nodes`, a few at a time, so that they are never all in memory twice.
inline void load_feature_rows(const FeatureTable& table, std::span<const Node> nodes,
                              FifoRows& rows) {
  constexpr std::size_t kNodesPerRead = 4096;
  std::vector<float> values;
  for (std::size_t first = 0; first < nodes.size(); first += kNodesPerRead) {
    const std::span<const Node> some =
        nodes.subspan(first, std::min(kNodesPerRead, nodes.size() - first));
    values.resize(some.size() * table.width());
    table.read(some, values.data());
    for (int64_t i = 0; i < std::ssize(some); ++i) {
      rows.insert(some[i], values.data() + i * table.width());
    }
  }
}

}  // namespace millrace::gnn
