// GraphOracle: what a step of a full-graph method must compute, layer by layer on the whole graph,
// in float64 by autograd. It shares no layer, store or schedule code with the runtime.
//
// Every method is one rule that says which edges are stale:
//   partition  none
//   pipegcn    those between partitions
//   gnnpipe    those whose source is in a chunk that runs after the target's in this step
// In every aggregating layer but the model's first, a stale edge reads its source's embedding of
// the previous step, or zero in step 0. Its gradient reaches that source in the next step.
// PipeGCN's smoothing replaces either by its moving average.
#pragma once

#include <ATen/core/Tensor.h>

#include <cstdint>
#include <map>
#include <vector>

#include "millrace/methods/gnn/graph.h"
#include "millrace/methods/gnn/graph_plan.h"
#include "millrace/methods/gnn/layout.h"
#include "millrace/model/model.h"

namespace millrace {

// Up to so many nodes the adjacency is a dense matrix, and beyond it a list of edges.
inline constexpr int64_t kDenseOracleNodes = 512;

// Whether the model is a chain of NodeLayers with their loss, which the oracles here need.
bool has_graph_oracle(const Model& model);

struct GraphGradients {
  double loss_sum = 0;
  Tensors gradients;  // of the mean loss, in float64, in the order of the weights
};

// A step under neighbour sampling, which has no history: its samples are the last block's targets.
// Of the context's blocks, only sources and neighbours are read. `weights` are in model order.
GraphGradients sampled_graph_step(const Model& model, const gnn::Graph& graph,
                                  const LayerContext& context, const Tensors& weights);

class GraphOracle {
 public:
  // The model, graph and division outlive it.
  GraphOracle(const Model& model, const gnn::Graph& graph, const GraphPlan& plan,
              const gnn::Division& division, uint64_t seed,
              int64_t dense_nodes = kDenseOracleNodes);

  // The next step, from 0. `weights`: all parameters, in model order.
  GraphGradients step(const Tensors& weights);

 private:
  // Of a layer's input, [nodes, width]; undefined before the first step.
  struct History {
    at::Tensor embeddings;
    at::Tensor gradients;
  };
  struct Pass;

  Pass forward(const Tensors& weights) const;
  void remember(at::Tensor& history, const at::Tensor& newest, bool smooths) const;

  const Model& model_;
  const gnn::Graph& graph_;
  GraphPlan plan_;
  const gnn::Division& division_;
  uint64_t seed_;
  bool dense_;
  std::vector<gnn::Node> nodes_;  // all
  at::Tensor features_;
  std::map<std::size_t, History> histories_;  // by layer: those that read stale embeddings
  int64_t step_ = 0;
};

}  // namespace millrace
