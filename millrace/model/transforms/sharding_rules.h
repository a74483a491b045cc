// How an operator runs on the shards of tensor parallelism. Private to `model`.
#pragma once

#include <array>
#include <cstdint>
#include <optional>
#include <vector>

#include "millrace/model/ir/graph.h"
#include "millrace/model/transforms/value_shapes.h"

namespace millrace::internal {

// Dimension `dim` is cut into chunks, which go to the ranks in turn. A fused query, key and value
// projection thus gives each rank its heads of all three.
struct Sharding {
  int64_t dim = -1;  // negative, as broadcasting aligns the last dimensions
  int64_t chunk = 1;
  bool operator==(const Sharding&) const = default;
};
using Placement = std::optional<Sharding>;  // none: whole on every rank
using Placements = std::vector<Placement>;

// Shapes for two sets of symbol values. What is equal in both does not depend on the batch.
using ShapePair = std::array<ValueShapes, 2>;

struct ShardedNode {
  GraphNode node;        // with the shard's sizes
  Placements arguments;  // that the values in each argument need
  Placements outputs;
  bool is_partial = false;  // the ranks' results add up to the whole
  // Of attention whose key heads do not divide among the ranks. The placements then hold for keys
  // and values whose heads are repeated so often.
  int64_t key_repeats = 1;
};

// Rewrites a node whose argument `argument` has `sharding`, for rank `part` of `parts`. Returns
// nothing if it needs that value whole.
std::optional<ShardedNode> shard_node(const GraphNode& node, std::size_t argument,
                                      Sharding sharding, const ShapePair& shapes, int part,
                                      int parts);

}  // namespace millrace::internal
