// The clusters come from label propagation (Raghavan, Albert and Kumara, Phys. Rev. E 76, 2007).
#include "millrace/methods/gnn/locality.h"

#include <algorithm>
#include <cstdint>
#include <memory>
#include <numeric>
#include <utility>
#include <vector>

#include "millrace/base/error.h"

namespace millrace::gnn {
namespace {

constexpr int kLabelSweeps = 10;

// Breaks ties differently for each node. A common preference would let one label flood the graph.
uint64_t label_priority(Node node, Node label) {
  return (uint64_t{static_cast<uint32_t>(node)} * 0x9E3779B97F4A7C15U ^
          static_cast<uint32_t>(label)) *
         0xBF58476D1CE4E5B9U;
}

// Per row, the row that names its cluster. Columns beyond the rows are the halo, and do not count.
std::vector<Node> propagated_labels(const Adjacency& neighbours) {
  const int64_t rows = neighbours.num_rows();
  std::vector<Node> labels(rows);
  std::iota(labels.begin(), labels.end(), 0);
  std::vector<int32_t> votes(rows, 0);  // by label; zero between rows
  std::vector<Node> candidates;
  for (int sweep = 0; sweep < kLabelSweeps; ++sweep) {
    for (Node row = 0; row < rows; ++row) {
      candidates.clear();
      for (const Node other : neighbours.row(row)) {
        if (other < rows && votes[labels[other]]++ == 0) {
          candidates.push_back(labels[other]);
        }
      }
      std::pair<int32_t, uint64_t> best = {0, 0};
      for (const Node label : candidates) {
        const std::pair score(std::exchange(votes[label], 0), label_priority(row, label));
        if (score > best) {
          best = score;
          labels[row] = label;
        }
      }
    }
  }
  return labels;
}

// The sources' old places in their new order.
std::vector<Node> sources_by_cluster(const Block& block) {
  const std::vector<Node> labels = propagated_labels(block.neighbours);
  std::vector<Node> order(block.sources.size());
  std::iota(order.begin(), order.end(), 0);
  std::stable_sort(order.begin(), order.begin() + block.num_targets(),
                   [&labels](Node left, Node right) { return labels[left] < labels[right]; });
  return order;
}

Block renumbered_block(const Block& block, const std::vector<Node>& order,
                       const std::vector<Node>& new_places) {
  Block result;
  result.sources.reserve(order.size());
  result.degrees.reserve(order.size());
  for (const Node place : order) {
    result.sources.push_back(block.sources[place]);
    result.degrees.push_back(block.degrees[place]);
  }
  Adjacency& rows = result.neighbours;
  rows.offsets.reserve(block.neighbours.offsets.size());
  rows.columns.reserve(block.neighbours.columns.size());
  for (int64_t row = 0; row < block.num_targets(); ++row) {
    for (const Node other : block.neighbours.row(order[row])) {
      rows.columns.push_back(new_places[other]);
    }
    rows.offsets.push_back(std::ssize(rows.columns));
  }
  result.transposed = transpose(rows, result.num_sources());
  return result;
}

}  // namespace

Partition reordered_for_locality(Partition partition) {
  MILLRACE_CHECK(partition.chunks.size() == 1);
  Chunk& chunk = partition.chunks.front();
  const std::vector<Node> order = sources_by_cluster(*chunk.block);
  std::vector<Node> new_places(order.size());
  for (Node place = 0; place < std::ssize(order); ++place) {
    new_places[order[place]] = place;
  }
  chunk.block = std::make_shared<const Block>(renumbered_block(*chunk.block, order, new_places));
  partition.nodes = chunk.block->sources;
  for (HaloRows& link : chunk.halo) {
    for (Node& place : link.sent) {
      place = new_places[place];
    }
  }
  return partition;
}

}  // namespace millrace::gnn
