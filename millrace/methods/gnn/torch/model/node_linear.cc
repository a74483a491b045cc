// A linear layer on nodes, with the dropout and ReLU of the layers that aggregate.
#include <memory>
#include <utility>

#include "millrace/methods/gnn/torch/model/layer_kinds.h"
#include "millrace/methods/gnn/torch/model/row_passes.h"
#include "millrace/model/ops/cpu/matmul.h"

namespace millrace::internal {
namespace {

class NodeLinear final : public NodeLayer {
 public:
  NodeLinear(std::string name, const NodeLayerSpec& spec) : NodeLayer(std::move(name), spec) {}

  std::vector<ParameterSpec> parameters() const override {
    const double bound = fan_in_bound(spec().in);
    return {{"weight", {spec().out, spec().in}, bound}, {"bias", {spec().out}, bound}};
  }

  Tensors forward_all(const LayerContext& context, at::TensorList inputs, const Tensors& weights,
                      Tensors& saved) const override {
    const at::Tensor x = drop_input(context, inputs[0]);
    const at::Tensor out = matrix_product(context, x, weights[0].t(), weights[1]);
    if (spec().activates) {
      out.relu_();
    }
    if (context.training) {
      saved = {out, x};
    }
    return {out};
  }

  Tensors backward_input_all(const LayerContext& context, Tensors& saved, const Tensors& weights,
                             at::TensorList grads, bool need_input_gradient,
                             Tensors& kept) const override {
    const PreactivationGradient dz = preactivation_gradient(grads[0], saved[0], spec().activates);
    kept = {dz.rows, saved[1], dz.column_sums};
    saved.clear();
    if (!need_input_gradient) {
      return {};
    }
    const at::Tensor dx = matrix_product(context, dz.rows, weights[0]);
    drop_input_gradient(context, dx);
    return {dx};
  }

  void backward_weight(const LayerContext& context, const Tensors& kept,
                       const Tensors& sums) const override {
    add_matrix_product(context, sums[0], kept[0].t(), kept[1]);
    sums[1].add_(kept[2]);
  }
};

}  // namespace

LayerPtr node_linear_layer(std::string name, const NodeLayerSpec& spec) {
  return std::make_unique<NodeLinear>(std::move(name), spec);
}

}  // namespace millrace::internal
