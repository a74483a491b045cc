// Makes a layer read its frozen matrices in the 16 bits in which they are stored.
#include <ATen/ops/embedding.h>

#include <map>
#include <utility>
#include <vector>

#include "millrace/model/compact_tensor.h"
#include "millrace/model/ir/node_arguments.h"
#include "millrace/model/ir/operator_table.h"
#include "millrace/model/passes/lowered_layer.h"

namespace millrace::internal {
namespace {

Tensors compact_embedding(const KernelCall& call) {
  return {at::embedding(call.tensor(0), call.tensor(1)).to(call.arguments[2].toScalarType())};
}

const InternalOperator kCompactEmbeddingOperator(
    "millrace::embedding(Tensor weight, Tensor indices, int dtype) -> Tensor", &compact_embedding);

bool is_right_factor(const GraphNode& node, std::size_t argument) {
  return node.op == "aten::mm" || node.op == "millrace::linear_cross_entropy"
             ? argument == 1
             : node.op == "aten::addmm" && argument == 2;
}

class CompactWeightsPass {
 public:
  explicit CompactWeightsPass(LayerGraphs& layer) : layer_(layer) {}

  void run() {
    find_weights();
    if (views_.empty()) {
      return;
    }
    for (Graph* graph : layer_.graphs()) {
      rewrite(*graph);
    }
    prune_layer(layer_);
  }

 private:
  // A value that equals a slice of a compact constant, or its transpose.
  struct WeightView {
    GraphValue compact;
    at::ScalarType dtype;  // of the value
    bool transposed = false;
    std::vector<GraphNode> slices{};  // to apply before transposing
  };

  void find_weights() {
    std::map<GraphValue, GraphConstant> added;
    for (const auto& [value, constant] : layer_.constants) {
      const at::ScalarType stored = constant.stored.scalar_type();
      if (is_16_bit_float(stored) && constant.stored.dim() == 2 &&
          (constant.dtype == at::kFloat || constant.dtype == stored)) {
        const GraphValue compact = constant.dtype == stored ? value : layer_.new_value();
        added[compact] = {constant.stored, stored};
        views_[value] = {compact, constant.dtype};
      }
    }
    layer_.constants.merge(added);
  }

  const WeightView* view_of(const GraphArgument& argument) const {
    const auto found = views_.find(argument.value());
    return found == views_.end() ? nullptr : &found->second;
  }

  // Records the node's result as a WeightView. Returns false if it is none.
  bool follow_view(const GraphNode& node) {
    if (node.arguments.empty() || view_of(node.arguments[0]) == nullptr ||
        node.outputs.size() != 1 || !node.outputs.front().defined()) {
      return false;
    }
    WeightView view = *view_of(node.arguments[0]);
    if (node.op == "aten::t" ||
        (node.op == "aten::permute" && node.arguments[1] == GraphList{1, 0})) {
      view.transposed = !view.transposed;
    } else if (node.op == "aten::_to_copy" && is_none(node.arguments.back()) &&
               equals_integer(node.arguments[1], static_cast<int>(at::kFloat))) {
      view.dtype = at::kFloat;
    } else if (node.op == "aten::slice.Tensor" && !view.transposed) {
      view.slices.push_back(node);
    } else if (node.op != "aten::alias" && node.op != "aten::detach") {
      return false;
    }
    views_[node.outputs.front()] = view;
    return true;
  }

  void rewrite(Graph& graph) {
    const GraphBuilder emit(layer_, graph);
    for (GraphNode& node : std::exchange(graph.nodes, {})) {
      if (!follow_view(node)) {
        rewrite_operands(emit, node);
      }
      graph.nodes.push_back(std::move(node));
    }
  }

  void rewrite_operands(const GraphBuilder& emit, GraphNode& node) const {
    const WeightView* table = node.op == "aten::embedding" ? view_of(node.arguments[0]) : nullptr;
    if (table != nullptr && !table->transposed && table->slices.empty()) {
      node = make_node("millrace::embedding",
                       {table->compact, node.arguments[1], static_cast<int>(table->dtype)},
                       node.outputs);
      return;
    }
    for (std::size_t a = 0; a < node.arguments.size(); ++a) {
      if (const WeightView* view = view_of(node.arguments[a]);
          view != nullptr && is_right_factor(node, a)) {
        node.arguments[a] = oriented(emit, *view);
      }
    }
  }

  static GraphValue oriented(const GraphBuilder& emit, const WeightView& view) {
    GraphValue value = view.compact;
    for (GraphNode slice : view.slices) {
      slice.arguments[0] = value;
      value = emit(slice.op, std::move(slice.arguments));
    }
    return view.transposed ? emit("aten::t", {value}) : value;
  }

  LayerGraphs& layer_;
  std::map<GraphValue, WeightView> views_;
};

}  // namespace

// Lets embeddings and products read a 16-bit constant in place of its float32 copy.
void use_compact_weights(LoweredLayer& layer) { CompactWeightsPass(layer).run(); }

}  // namespace millrace::internal
