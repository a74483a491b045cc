// The layers of GCN and GraphSAGE. Aggregation and multiplication by the weight commute, so each
// pass takes the cheaper order for its block.
#include <memory>
#include <utility>

#include "millrace/methods/gnn/torch/model/aggregation.h"
#include "millrace/methods/gnn/torch/model/layer_kinds.h"
#include "millrace/methods/gnn/torch/model/row_passes.h"
#include "millrace/model/ops/cpu/matmul.h"

namespace millrace::internal {
namespace {

class GraphConvolution final : public NodeLayer {
 public:
  GraphConvolution(std::string name, const NodeLayerSpec& spec)
      : NodeLayer(std::move(name), spec) {}

  std::vector<ParameterSpec> parameters() const override {
    const std::vector<int64_t> shape = {spec().out, spec().in};
    if (!is_sage()) {
      return {{"weight", shape, glorot_bound(spec().in, spec().out)}, {"bias", {spec().out}}};
    }
    const double bound = fan_in_bound(spec().in);
    return {{"weight", shape, bound}, {"bias", {spec().out}, bound}, {"self_weight", shape, bound}};
  }

  // Saves the output, the matrix that `weight` multiplied, and that which `self_weight` did.
  Tensors forward_all(const LayerContext& context, at::TensorList inputs, const Tensors& weights,
                      Tensors& saved) const override {
    const gnn::Block& block = block_of(context);
    const at::Tensor x = drop_input(context, inputs[0]);
    const at::Tensor own = x.narrow(0, 0, block.num_targets());
    at::Tensor operand = x;
    at::Tensor out;
    if (transforms_first(block)) {
      const at::Tensor addend =
          is_sage() ? matrix_product(context, own, weights[2].t(), weights[1]) : weights[1];
      out = propagation(block).apply(matrix_product(context, x, weights[0].t()),
                                     {.addend = addend, .relu = spec().activates});
    } else {
      operand = propagation(block).apply(x);
      out = matrix_product(context, operand, weights[0].t(), weights[1]);
      if (is_sage()) {
        add_matrix_product(context, out, own, weights[2].t());
      }
      if (spec().activates) {
        out.relu_();
      }
    }
    if (context.training) {
      saved = is_sage() ? Tensors{out, operand, own} : Tensors{out, operand};
    }
    return {out};
  }

  Tensors backward_input_all(const LayerContext& context, Tensors& saved, const Tensors& weights,
                             at::TensorList grads, bool need_input_gradient,
                             Tensors& kept) const override {
    const gnn::Block& block = block_of(context);
    const bool was_transformed = transforms_first(block);
    const PreactivationGradient dz = preactivation_gradient(grads[0], saved[0], spec().activates);
    const at::Tensor of_product =
        was_transformed ? propagation(block).apply_transposed(dz.rows) : dz.rows;
    kept = {of_product, saved[1], dz.column_sums};
    if (is_sage()) {
      kept.insert(kept.end(), {dz.rows, saved[2]});
    }
    saved.clear();
    if (!need_input_gradient) {
      return {};
    }
    at::Tensor dx = matrix_product(context, of_product, weights[0]);
    if (!was_transformed) {
      dx = propagation(block).apply_transposed(dx);
    }
    if (is_sage()) {
      add_matrix_product(context, dx.narrow(0, 0, block.num_targets()), dz.rows, weights[2]);
    }
    drop_input_gradient(context, dx);
    return {dx};
  }

  void backward_weight(const LayerContext& context, const Tensors& kept,
                       const Tensors& sums) const override {
    add_matrix_product(context, sums[0], kept[0].t(), kept[1]);
    sums[1].add_(kept[2]);
    if (is_sage()) {
      add_matrix_product(context, sums[2], kept[3].t(), kept[4]);
    }
  }

 private:
  bool is_sage() const { return spec().kind == NodeLayerKind::kSage; }

  Propagation propagation(const gnn::Block& block) const {
    return is_sage() ? Propagation::mean(block) : Propagation::symmetric(block);
  }

  // Transforming first also multiplies the sources that are no targets, but may aggregate narrower
  // rows.
  bool transforms_first(const gnn::Block& block) const {
    constexpr double kAggregationCost = 16;  // of an element, in multiply-adds of a dense product
    const auto extra_rows = static_cast<double>(block.num_sources() - block.num_targets());
    const auto aggregated_rows =
        static_cast<double>(block.neighbours.offsets.back() + block.num_targets());
    return extra_rows * static_cast<double>(spec().in * spec().out) <
           kAggregationCost * aggregated_rows * static_cast<double>(spec().in - spec().out);
  }
};

}  // namespace

LayerPtr graph_convolution_layer(std::string name, const NodeLayerSpec& spec) {
  return std::make_unique<GraphConvolution>(std::move(name), spec);
}

}  // namespace millrace::internal
