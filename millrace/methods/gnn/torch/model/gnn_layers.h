// The layers of graph neural networks. A row is a node.
//
// A layer that aggregates takes one row per source of its Block and returns one per target. One
// that does not takes the first sources of its Block, any number of them. Where a target has only a
// sample of its neighbours in the block, these are weighted so that sums over them are unbiased.
#pragma once

#include <cstdint>
#include <string>
#include <utility>

#include "millrace/model/layer.h"

namespace millrace {

// With x the input after dropout, and P = D^-1/2 (A + I) D^-1/2:
enum class NodeLayerKind {
  // x weight^T + bias. Does not aggregate.
  kLinear,
  // P x weight^T + bias.
  kGcn,
  // (the neighbours' mean of x) weight^T + x self_weight^T + bias.
  kSage,
  // With h = x weight^T, per head: the sum of h_j over node i and its neighbours j, weighted by
  // softmax_j(leaky_relu(target_attention . h_i + source_attention . h_j, 0.2)); plus bias.
  kGat,
  // With s = (1 - alpha) P x + alpha h0: (1 - beta) s + beta s weight^T. h0 is the second input or,
  // at hop 0, the only one.
  kGcnii,
};

struct NodeLayerSpec {
  NodeLayerKind kind = NodeLayerKind::kLinear;
  int64_t in = 0;
  int64_t out = 0;  // of all heads together
  int hop = 0;      // selects the Block, also for kLinear
  // Of the input and, for kGat, of the attention coefficients. An element of node n is dropped if
  // its 16 bits of LayerContext::draws() are below floor(65536 dropout). Column c has half-word
  // c % 8 of block n ceil(in / 8) + c / 8. Head k of the edge from j to i has half-word k % 8 of
  // block 2^32 i + j, under the key with(k / 8).
  double dropout = 0;
  bool activates = false;  // ends in a ReLU; kGat in an ELU
  int64_t heads = 1;       // kGat
  double alpha = 0;        // kGcnii
  double beta = 0;         // kGcnii
  bool passes_h0 = false;  // kGcnii: h0 of the targets is a second output
};

class NodeLayer : public MultiOutputLayer {
 public:
  const NodeLayerSpec& spec() const { return spec_; }

  const char* kind() const final;
  bool has_known_cost() const final { return spec_.kind == NodeLayerKind::kGcnii; }
  int hop() const final { return spec_.kind == NodeLayerKind::kLinear ? -1 : spec_.hop; }
  TensorSpecs outputs(const TensorSpecs& inputs) const final;
  // Per target, without the aggregation.
  double forward_flops(const TensorSpecs& inputs) const final;

 protected:
  NodeLayer(std::string name, const NodeLayerSpec& spec)
      : MultiOutputLayer(std::move(name)), spec_(spec) {}

  // Throws Error(kInvalidArgument) if the context has none.
  const gnn::Block& block_of(const LayerContext& context) const;
  // The input after dropout; `input` itself if there is none.
  at::Tensor drop_input(const LayerContext& context, const at::Tensor& input) const;
  // Turns the gradient of drop_input()'s result into that of its input, in place.
  void drop_input_gradient(const LayerContext& context, const at::Tensor& gradient) const;

 private:
  NodeLayerSpec spec_;
};

// Throws Error(kInvalidArgument) for sizes or a probability out of range.
LayerPtr node_layer(std::string name, const NodeLayerSpec& spec);

}  // namespace millrace
