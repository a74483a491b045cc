// The layer of GAT. Heads are concatenated.
#include <ATen/ops/cat.h>
#include <ATen/ops/elu.h>
#include <ATen/ops/eye.h>

#include <memory>
#include <utility>

#include "millrace/methods/gnn/torch/model/aggregation.h"
#include "millrace/methods/gnn/torch/model/edge_attention.h"
#include "millrace/methods/gnn/torch/model/layer_kinds.h"
#include "millrace/model/ops/cpu/matmul.h"

namespace millrace::internal {
namespace {

class GraphAttention final : public NodeLayer {
 public:
  GraphAttention(std::string name, const NodeLayerSpec& spec) : NodeLayer(std::move(name), spec) {}

  std::vector<ParameterSpec> parameters() const override {
    const std::vector<int64_t> per_head = {spec().heads, head_width()};
    const double bound = glorot_bound(spec().heads, head_width());
    return {{"weight", {spec().out, spec().in}, glorot_bound(spec().in, spec().out)},
            {"bias", {spec().out}},
            {"source_attention", per_head, bound},
            {"target_attention", per_head, bound}};
  }

  Tensors forward_all(const LayerContext& context, at::TensorList inputs, const Tensors& weights,
                      Tensors& saved) const override {
    const gnn::Block& block = block_of(context);
    const at::Tensor x = drop_input(context, inputs[0]);
    const at::Tensor values = matrix_product(context, x, weights[0].t());
    const at::Tensor scores = matrix_product(context, values, score_matrix(weights).t());
    const at::Tensor probabilities = edge_softmax(block, scores);
    const at::Tensor coefficients = drop_edges(block, probabilities, context.draws(name()),
                                               DropoutRate(context.training ? spec().dropout : 0));
    at::Tensor out = new_matrix(block.num_targets(), spec().out, x);
    const int64_t edges = block.neighbours.offsets.back();
    for (int64_t k = 0; k < spec().heads; ++k) {
      const at::Tensor own = coefficients.select(0, k);
      aggregate_rows(block.neighbours, {own.slice(0, 0, edges), own.slice(0, edges)},
                     of_head(values, k), of_head(out, k), {.addend = of_head(weights[1], k)});
    }
    if (spec().activates) {
      at::elu_(out);
    }
    if (context.training) {
      saved = {out, x, values, scores, probabilities, coefficients};
    }
    return {out};
  }

  Tensors backward_input_all(const LayerContext& context, Tensors& saved, const Tensors& weights,
                             at::TensorList grads, bool need_input_gradient,
                             Tensors& kept) const override {
    const gnn::Block& block = block_of(context);
    const AttentionPass pass{saved[2], saved[3], saved[4], saved[5]};
    MILLRACE_CHECK(grads[0].sizes() == saved[0].sizes());
    // The derivative of an ELU with output y is min(y, 0) + 1.
    const at::Tensor dz =
        spec().activates ? saved[0].clamp_max(0).add_(1).mul_(grads[0]) : grads[0].contiguous();
    const at::Tensor of_scores = score_gradient(block, pass, dz);
    const at::Tensor of_values = spread_to_sources(block, pass.coefficients, dz);
    add_matrix_product(context, of_values, of_scores, score_matrix(weights));
    kept = {of_values, saved[1], dz.sum(0), of_scores, pass.values};
    saved.clear();
    if (!need_input_gradient) {
      return {};
    }
    const at::Tensor dx = matrix_product(context, of_values, weights[0]);
    drop_input_gradient(context, dx);
    return {dx};
  }

  void backward_weight(const LayerContext& context, const Tensors& kept,
                       const Tensors& sums) const override {
    add_matrix_product(context, sums[0], kept[0].t(), kept[1]);
    sums[1].add_(kept[2]);
    const at::Tensor blocks = matrix_product(context, kept[3].t(), kept[4])
                                  .view({2, spec().heads, spec().heads, head_width()})
                                  .diagonal(0, 1, 2);  // [2, head_width, heads]
    sums[2].add_(blocks.select(0, 0).t());
    sums[3].add_(blocks.select(0, 1).t());
  }

 private:
  int64_t head_width() const { return spec().out / spec().heads; }

  at::Tensor of_head(const at::Tensor& tensor, int64_t head) const {
    return tensor.narrow(-1, head * head_width(), head_width());
  }

  // [2 heads, out]: both attention parameters as block-diagonal matrices.
  at::Tensor score_matrix(const Tensors& weights) const {
    const at::Tensor identity = at::eye(spec().heads, weights[2].options()).unsqueeze(2);
    return at::cat({identity.mul(weights[2]), identity.mul(weights[3])})
        .reshape({2 * spec().heads, spec().out});
  }

  // The transpose of the forward pass's aggregation.
  at::Tensor spread_to_sources(const gnn::Block& block, const at::Tensor& coefficients,
                               const at::Tensor& gradient) const {
    const at::Tensor order = transposed_edge_order(block);
    at::Tensor out = new_matrix(block.num_sources(), spec().out, gradient);
    for (int64_t k = 0; k < spec().heads; ++k) {
      const at::Tensor own = coefficients.select(0, k);
      aggregate_rows(block.transposed, {own.index_select(0, order), own.slice(0, order.numel())},
                     of_head(gradient, k), of_head(out, k));
    }
    return out;
  }
};

}  // namespace

LayerPtr graph_attention_layer(std::string name, const NodeLayerSpec& spec) {
  return std::make_unique<GraphAttention>(std::move(name), spec);
}

}  // namespace millrace::internal
