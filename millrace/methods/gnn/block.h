// Block: the part of a graph that one pass of one layer aggregates over.
#pragma once

#include <cstdint>
#include <memory>
#include <span>
#include <vector>

namespace millrace::gnn {

using Node = int32_t;

// Compressed sparse rows: row r has the columns [offsets[r], offsets[r + 1]).
struct Adjacency {
  std::vector<int64_t> offsets = {0};
  std::vector<Node> columns;

  int64_t num_rows() const { return static_cast<int64_t>(offsets.size()) - 1; }
  int64_t degree(int64_t row) const { return offsets[row + 1] - offsets[row]; }
  std::span<const Node> row(int64_t index) const {
    return {columns.data() + offsets[index], columns.data() + offsets[index + 1]};
  }
};

// A layer takes one row per source and returns one per target. The targets are the first sources.
struct Block {
  std::vector<Node> sources;  // their numbers in the whole graph, which key dropout
  std::vector<Node> degrees;  // of each source in the whole graph
  // Per target, its neighbours' places in `sources`, ordered by their numbers in the whole graph,
  // so that sums do not depend on the partition. No self-loops: a layer that needs them adds them.
  Adjacency neighbours;
  Adjacency transposed;  // per source, the targets that have it as a neighbour, ascending

  int64_t num_sources() const { return static_cast<int64_t>(sources.size()); }
  int64_t num_targets() const { return neighbours.num_rows(); }
};

// The blocks of one microbatch: one per aggregating layer of the model, or one for all of them.
using Blocks = std::vector<std::shared_ptr<const Block>>;

Adjacency transpose(const Adjacency& adjacency, int64_t num_columns);

}  // namespace millrace::gnn
