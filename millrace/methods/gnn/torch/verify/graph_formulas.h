// The formulas of methods/gnn/torch/model/gnn_layers.h in float64 operators that autograd
// differentiates. They share no aggregation or dropout code with the layers.
#pragma once

#include <ATen/core/Tensor.h>

#include <cstdint>
#include <functional>
#include <vector>

#include "millrace/base/random.h"
#include "millrace/methods/gnn/block.h"
#include "millrace/methods/gnn/torch/model/gnn_layers.h"

namespace millrace::internal {

// The edges of a layer's pass and a self-loop per target, ordered by target. The targets are the
// first of `nodes`.
struct ReferenceEdges {
  std::vector<gnn::Node> nodes;  // numbers in the whole graph
  at::Tensor degrees;            // of `nodes` in the whole graph, float64
  // Per edge, int64: places in `nodes`, and the row of the layer's input that the edge reads. That
  // is its source, plus the size of `nodes` if the edge is stale.
  at::Tensor targets;
  at::Tensor sources;
  at::Tensor rows;
  at::Tensor offsets;  // per target: its first edge
  bool dense = false;  // sums are products with a dense matrix

  int64_t num_targets() const { return offsets.size(0); }
};

using EdgeIsStale = std::function<bool(gnn::Node target, gnn::Node source)>;
// `neighbours` has places in `nodes`: it is `graph` itself, or a sample of it. Without `is_stale`,
// no edge is stale.
ReferenceEdges reference_edges(const gnn::Adjacency& graph, const std::vector<gnn::Node>& nodes,
                               const gnn::Adjacency& neighbours, bool dense,
                               const EdgeIsStale& is_stale = {});

// A training pass. `input` has a row per node, and then possibly a stale row per node; that of a
// linear layer may have fewer. `h0` is only read by GCNII.
at::Tensor reference_layer(const NodeLayerSpec& spec, const ReferenceEdges& edges,
                           const at::Tensor& input, const at::Tensor& h0, const Tensors& weights,
                           const RandomKey& draws);

}  // namespace millrace::internal
