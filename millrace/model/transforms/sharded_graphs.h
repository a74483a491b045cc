// Rewrites a layer's graphs for one rank of a tensor-parallel group. Private to `model`.
//
// Shardings spread from the weights and inputs through the operators (sharding_rules.h). An operand
// with another placement than its operator needs is all-gathered, all-reduced or sliced first. The
// result is therefore right for any placement; a good one needs no all-gather. The method is that
// of Xu et al., "GSPMD: General and Scalable Parallelization for ML Computation Graphs", 2021.
#pragma once

#include <map>
#include <optional>

#include "millrace/model/transforms/sharding_rules.h"

namespace millrace::internal {

// A layer's graphs, and what every rewrite asks about them.
class ShardableGraphs {
 public:
  ShardableGraphs(LayerGraphs layer_graphs, ShapePair value_shapes);

  // The index of the weight that `value` is, transposes or casts, and the weight's sharding that
  // gives the value this one. Nothing if there is none.
  std::optional<std::pair<std::size_t, Sharding>> weight_behind(GraphValue value,
                                                                Sharding sharding) const;
  // The operator of the value's only use; empty if it has several, or a graph returns it.
  std::string only_user(GraphValue value) const;

  LayerGraphs graphs;
  ShapePair shapes;

 private:
  std::map<GraphValue, std::pair<std::size_t, bool>> weight_views_;  // weight, is transposed
  std::map<GraphValue, std::string> only_users_;
};

struct ShardRequest {
  Placements inputs;
  Placements weights;
  int part = 0;
  int parts = 1;
  bool gathers_outputs = false;
  bool forward_only = false;
};

struct ShardedGraphs {
  LayerGraphs graphs;
  Placements outputs;
  int all_gathers = 0;
  int forward_all_reduces = 0;
  int backward_all_reduces = 0;
  // Whole weights of which only a shard is used, by index.
  std::map<std::size_t, Sharding> sliced_weights;
};

// Rewrites the graphs for one rank. A gradient gets the placement of its value.
ShardedGraphs shard_graphs(const ShardableGraphs& layer, const ShardRequest& request);

}  // namespace millrace::internal
