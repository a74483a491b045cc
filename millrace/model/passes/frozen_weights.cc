// Makes a layer read its frozen matrices in 16, 8 or 4 bits.
#include <ATen/ops/embedding.h>
#include <ATen/ops/empty.h>

#include <map>
#include <utility>
#include <vector>

#include "millrace/model/compact_tensor.h"
#include "millrace/model/ir/node_arguments.h"
#include "millrace/model/ir/operator_table.h"
#include "millrace/model/passes/lowered_layer.h"

namespace millrace::internal {
namespace {

Tensors decode_weight(const KernelCall& call) {
  return {decode_tensor(call.tensor(0), call.arguments[1].toScalarType())};
}

Tensors compact_embedding(const KernelCall& call) {
  const at::Tensor& weight = call.tensor(0);
  const at::ScalarType dtype = call.arguments[2].toScalarType();
  if (!is_quantized_dtype(weight.scalar_type())) {
    return {at::embedding(weight, call.tensor(1)).to(dtype)};
  }
  const kernels::CompactMatrix table = compact_matrix_of(weight).value();
  const at::Tensor indices = call.tensor(1).to(at::kLong).contiguous();
  const int64_t width = weight.size(1);
  std::vector<int64_t> shape = indices.sizes().vec();
  shape.push_back(width);
  const at::Tensor rows = at::empty(shape, at::kFloat);
  for (int64_t i = 0; i < indices.numel(); ++i) {
    const int64_t index = indices.const_data_ptr<int64_t>()[i];
    TORCH_CHECK(index >= 0 && index < weight.size(0), "index out of range: ", index,
                " in an embedding of ", weight.size(0), " rows");
    kernels::decode_rows(table.from(index, 0), 1, width, rows.data_ptr<float>() + i * width, width);
  }
  return {rows.to(dtype)};
}

const InternalOperator kDecodeOperator("millrace::decode(Tensor weight, int dtype) -> Tensor",
                                       &decode_weight);
const InternalOperator kCompactEmbeddingOperator(
    "millrace::embedding(Tensor weight, Tensor indices, int dtype) -> Tensor", &compact_embedding);

bool is_right_factor(const GraphNode& node, std::size_t argument) {
  return node.op == "aten::mm" || node.op == "millrace::linear_cross_entropy"
             ? argument == 1
             : node.op == "aten::addmm" && argument == 2;
}

class CompactWeightsPass {
 public:
  CompactWeightsPass(LayerGraphs& layer, bool own_kernels)
      : layer_(layer), own_kernels_(own_kernels) {}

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
  // A value that equals a compact constant, or its transpose.
  struct WeightView {
    GraphValue compact;
    at::ScalarType dtype;  // of the value
    bool quantized;
    bool transposed = false;
  };

  void find_weights() {
    std::map<const c10::TensorImpl*, GraphValue> quantized;
    for (const auto& [value, constant] : layer_.constants) {
      if (is_quantized_dtype(constant.dtype)) {
        quantized[constant.stored.unsafeGetTensorImpl()] = value;
      }
    }
    std::map<GraphValue, GraphConstant> added;
    for (const auto& [value, constant] : layer_.constants) {
      const at::ScalarType stored = constant.stored.scalar_type();
      const auto found = quantized.find(constant.stored.unsafeGetTensorImpl());
      if (found != quantized.end()) {
        if (found->second != value) {
          views_[value] = {found->second, constant.dtype, true};
        }
      } else if (own_kernels_ && is_16_bit_float(stored) && constant.stored.dim() == 2 &&
                 (constant.dtype == at::kFloat || constant.dtype == stored)) {
        const GraphValue compact = constant.dtype == stored ? value : layer_.new_value();
        added[compact] = {constant.stored, stored};
        views_[value] = {compact, constant.dtype, false};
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
    for (GraphValue& output : graph.outputs) {
      output = decoded(emit, output);
    }
  }

  void rewrite_operands(const GraphBuilder& emit, GraphNode& node) const {
    const WeightView* table = node.op == "aten::embedding" ? view_of(node.arguments[0]) : nullptr;
    if (table != nullptr && !table->transposed) {
      node = make_node("millrace::embedding",
                       {table->compact, node.arguments[1], static_cast<int>(table->dtype)},
                       node.outputs);
      return;
    }
    for (std::size_t a = 0; a < node.arguments.size(); ++a) {
      const WeightView* view = view_of(node.arguments[a]);
      if (view != nullptr && own_kernels_ && view->dtype != at::kDouble &&
          is_right_factor(node, a)) {
        node.arguments[a] = oriented(emit, *view);
      } else {
        replace_values(node.arguments[a], [&](GraphValue value) { return decoded(emit, value); });
      }
    }
  }

  static GraphValue oriented(const GraphBuilder& emit, const WeightView& view) {
    return view.transposed ? emit("aten::t", {view.compact}) : view.compact;
  }

  GraphValue decoded(const GraphBuilder& emit, GraphValue value) const {
    const WeightView* view = view_of(value);
    return view != nullptr && view->quantized
               ? emit("millrace::decode", {oriented(emit, *view), static_cast<int>(view->dtype)})
               : value;
  }

  LayerGraphs& layer_;
  bool own_kernels_;
  std::map<GraphValue, WeightView> views_;
};

}  // namespace

// A matrix is quantized if the layer has a second constant of the same tensor with a quantized
// dtype (model/compact_tensor.h). Embeddings decode their rows of it, products on Millrace's
// kernels take it as it is, and any other operator gets a temporary decoded copy. On these kernels,
// embeddings and products also read a 16-bit matrix in place of its float32 copy.
void use_compact_weights(LoweredLayer& layer) {
  CompactWeightsPass(layer, layer.target == Target::kCpu).run();
}

}  // namespace millrace::internal
