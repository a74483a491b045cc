#include "millrace/methods/gnn/torch/verify/graph_formulas.h"

#include <ATen/ops/cat.h>
#include <ATen/ops/elu.h>
#include <ATen/ops/embedding_bag.h>
#include <ATen/ops/empty.h>
#include <ATen/ops/leaky_relu.h>
#include <ATen/ops/zeros.h>

#include <array>
#include <cmath>
#include <tuple>

namespace millrace::internal {
namespace {

// What dropout multiplies by, given the Philox block with the draw and the draw's place in it.
double dropout_factor(const std::array<uint32_t, 4>& block, int64_t place, double p) {
  const uint32_t draw = (block[place / 2] >> (16 * (place % 2))) & 0xFFFF;
  const double dropped = std::floor(65536 * p);
  return draw < dropped ? 0 : 65536 / (65536 - dropped);
}

at::Tensor node_dropout_mask(const ReferenceEdges& edges, at::IntArrayRef sizes, double p,
                             const RandomKey& draws) {
  at::Tensor mask = at::empty(sizes, at::kDouble);
  double* next = mask.data_ptr<double>();
  std::array<uint32_t, 4> block{};
  for (int64_t row = 0; row < sizes[0]; ++row) {
    const int64_t first = edges.nodes[row % std::ssize(edges.nodes)] * ((sizes[1] + 7) / 8);
    for (int64_t c = 0; c < sizes[1]; ++c) {
      block = c % 8 == 0 ? draws.block(static_cast<uint64_t>(first + c / 8)) : block;
      *next++ = dropout_factor(block, c % 8, p);
    }
  }
  return mask;
}

at::Tensor edge_dropout_mask(const ReferenceEdges& edges, int64_t head, double p,
                             const RandomKey& draws) {
  const RandomKey key = draws.with(static_cast<uint64_t>(head / 8));
  at::Tensor mask = at::empty(edges.targets.sizes(), at::kDouble);
  const int64_t* targets = edges.targets.const_data_ptr<int64_t>();
  const int64_t* sources = edges.sources.const_data_ptr<int64_t>();
  double* out = mask.data_ptr<double>();
  for (int64_t e = 0, count = mask.numel(); e < count; ++e) {
    const int64_t counter = (int64_t{edges.nodes[targets[e]]} << 32) + edges.nodes[sources[e]];
    out[e] = dropout_factor(key.block(static_cast<uint64_t>(counter)), head % 8, p);
  }
  return mask;
}

// Per target, the sum over its edges of the edge's weight times its row of `values`.
at::Tensor weighted_rows(const ReferenceEdges& edges, const at::Tensor& weights,
                         const at::Tensor& values) {
  if (!edges.dense) {
    return std::get<0>(at::embedding_bag(values.contiguous(), edges.rows, edges.offsets,
                                         /*scale_grad_by_freq=*/false, /*mode=*/0,
                                         /*sparse=*/false, weights));
  }
  const int64_t columns = values.size(0);
  return at::zeros({edges.num_targets() * columns}, at::kDouble)
      .index_add(0, edges.targets.mul(columns).add(edges.rows), weights)
      .view({edges.num_targets(), columns})
      .mm(values);
}

// Per target, the sum of a value of its edges.
at::Tensor sum_by_target(const ReferenceEdges& edges, const at::Tensor& of_edges) {
  return at::zeros({edges.num_targets()}, at::kDouble).index_add(0, edges.targets, of_edges);
}

at::Tensor mean_edge_weights(const ReferenceEdges& edges) {
  const at::Tensor is_neighbour = edges.targets.ne(edges.sources).to(at::kDouble);
  return is_neighbour.div(
      sum_by_target(edges, is_neighbour).clamp_min(1).index_select(0, edges.targets));
}

// How many edges of the whole graph each one stands for: 1 for a self-loop, and without sampling.
at::Tensor edge_multiplicities(const ReferenceEdges& edges) {
  return mean_edge_weights(edges)
      .mul(edges.degrees.index_select(0, edges.targets))
      .masked_fill(edges.targets.eq(edges.sources), 1);
}

at::Tensor symmetric_edge_weights(const ReferenceEdges& edges) {
  const at::Tensor roots = edges.degrees.add(1).sqrt();
  return edge_multiplicities(edges)
      .div(roots.index_select(0, edges.targets))
      .div(roots.index_select(0, edges.sources));
}

at::Tensor softmax_by_target(const ReferenceEdges& edges, const at::Tensor& logits) {
  const at::Tensor top =
      at::zeros({edges.num_targets()}, at::kDouble)
          .scatter_reduce(0, edges.targets, logits.detach(), "amax", /*include_self=*/false);
  const at::Tensor powers =
      logits.sub(top.index_select(0, edges.targets)).exp().mul(edge_multiplicities(edges));
  return powers.div(sum_by_target(edges, powers).index_select(0, edges.targets));
}

at::Tensor reference_attention(const NodeLayerSpec& spec, const ReferenceEdges& edges,
                               const at::Tensor& x, const Tensors& weights,
                               const RandomKey& draws) {
  Tensors heads = x.mm(weights[0].t()).chunk(spec.heads, 1);
  for (int64_t k = 0; k < spec.heads; ++k) {
    const at::Tensor of_source = heads[k].mv(weights[2].select(0, k)).index_select(0, edges.rows);
    const at::Tensor of_target =
        heads[k].mv(weights[3].select(0, k)).index_select(0, edges.targets);
    const at::Tensor coefficients =
        softmax_by_target(edges, at::leaky_relu(of_source.add(of_target), 0.2))
            .mul(edge_dropout_mask(edges, k, spec.dropout, draws));
    heads[k] = weighted_rows(edges, coefficients, heads[k]);
  }
  return at::cat(heads, 1).add(weights[1]);
}

at::Tensor reference_preactivation(const NodeLayerSpec& spec, const ReferenceEdges& edges,
                                   const at::Tensor& x, const at::Tensor& h0,
                                   const Tensors& weights, const RandomKey& draws) {
  switch (spec.kind) {
    case NodeLayerKind::kLinear:
      return x.mm(weights[0].t()).add(weights[1]);
    case NodeLayerKind::kGcn:
      return weighted_rows(edges, symmetric_edge_weights(edges), x.mm(weights[0].t()))
          .add(weights[1]);
    case NodeLayerKind::kSage:
      return weighted_rows(edges, mean_edge_weights(edges), x.mm(weights[0].t()))
          .add(x.narrow(0, 0, edges.num_targets()).mm(weights[2].t()))
          .add(weights[1]);
    case NodeLayerKind::kGat:
      return reference_attention(spec, edges, x, weights, draws);
    case NodeLayerKind::kGcnii:
      break;
  }
  const at::Tensor support = weighted_rows(edges, symmetric_edge_weights(edges), x)
                                 .mul(1 - spec.alpha)
                                 .add(h0.narrow(0, 0, edges.num_targets()).mul(spec.alpha));
  return support.mul(1 - spec.beta).add(support.mm(weights[0].t()).mul(spec.beta));
}

}  // namespace

ReferenceEdges reference_edges(const gnn::Adjacency& graph, const std::vector<gnn::Node>& nodes,
                               const gnn::Adjacency& neighbours, bool dense,
                               const EdgeIsStale& is_stale) {
  const int64_t count = neighbours.num_rows() + neighbours.offsets.back();
  ReferenceEdges edges{.nodes = nodes,
                       .degrees = at::empty({std::ssize(nodes)}, at::kDouble),
                       .targets = at::empty({count}, at::kLong),
                       .sources = at::empty({count}, at::kLong),
                       .rows = at::empty({count}, at::kLong),
                       .offsets = at::empty({neighbours.num_rows()}, at::kLong),
                       .dense = dense};
  double* degree = edges.degrees.data_ptr<double>();
  for (const gnn::Node node : nodes) {
    *degree++ = static_cast<double>(graph.degree(node));
  }
  int64_t* targets = edges.targets.data_ptr<int64_t>();
  int64_t* sources = edges.sources.data_ptr<int64_t>();
  int64_t* rows = edges.rows.data_ptr<int64_t>();
  int64_t* offsets = edges.offsets.data_ptr<int64_t>();
  int64_t next = 0;
  const auto add_edge = [&](int64_t target, int64_t source) {
    const bool stale = is_stale && is_stale(nodes[target], nodes[source]);
    targets[next] = target;
    sources[next] = source;
    rows[next++] = source + (stale ? std::ssize(nodes) : 0);
  };
  for (int64_t target = 0; target < neighbours.num_rows(); ++target) {
    offsets[target] = next;
    add_edge(target, target);
    for (int64_t e = neighbours.offsets[target]; e < neighbours.offsets[target + 1]; ++e) {
      add_edge(target, neighbours.columns[e]);
    }
  }
  return edges;
}

at::Tensor reference_layer(const NodeLayerSpec& spec, const ReferenceEdges& edges,
                           const at::Tensor& input, const at::Tensor& h0, const Tensors& weights,
                           const RandomKey& draws) {
  const at::Tensor x = spec.dropout > 0
                           ? input.mul(node_dropout_mask(edges, input.sizes(), spec.dropout, draws))
                           : input;
  at::Tensor z = reference_preactivation(spec, edges, x, h0, weights, draws);
  if (spec.activates) {
    z = spec.kind == NodeLayerKind::kGat ? at::elu(z) : z.relu();
  }
  return z;
}

}  // namespace millrace::internal
