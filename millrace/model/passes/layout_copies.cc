// Removes copies that autograd records around views.
#include <c10/core/MemoryFormat.h>

#include <algorithm>
#include <map>
#include <stdexcept>
#include <utility>

#include "millrace/model/ir/node_arguments.h"
#include "millrace/model/ir/use_def.h"
#include "millrace/model/passes/lowered_layer.h"

namespace millrace::internal {
namespace {

// The terms of a sum of select_backward nodes.
class SelectedParts {
 public:
  SelectedParts(const GraphNode& sum, const Graph& graph, const UseDefIndex& index)
      : graph_(graph), index_(index) {
    try {
      complete_ = sum.op == "aten::add.Tensor" && collect(&sum) && parts_.size() == count_;
    } catch (const std::out_of_range&) {  // a size or an index is no constant
      complete_ = false;
    }
  }

  // Whether they fill one dimension, each index once.
  bool complete() const { return complete_; }

  GraphList stack_arguments() const {
    GraphList tensors;
    for (const auto& part : parts_) {
      tensors.push_back(part.second);
    }
    return {GraphArgument(std::move(tensors)), GraphArgument(static_cast<int64_t>(dim_))};
  }

 private:
  bool collect(const GraphNode* node) {
    if (node != nullptr && node->op == "aten::add.Tensor") {
      return equals_integer(node->arguments[2], 1) &&
             collect(index_.producer(node->arguments[1], &graph_)) &&
             collect(index_.producer(node->arguments[0], &graph_));
    }
    return node != nullptr && node->op == "aten::select_backward" && add_part(*node);
  }

  bool add_part(const GraphNode& node) {
    const GraphList& sizes = list_at(node, 1);
    const auto is_several = [](const GraphArgument& size) {
      return size.as<Dimensions>() != nullptr && !size.as<Dimensions>()->product;
    };
    const std::size_t dim = wrap_dim(constant_of(node.arguments[2]), sizes.size());
    const auto count = static_cast<std::size_t>(constant_of(sizes[dim]));
    if (parts_.empty()) {
      dim_ = dim;
      count_ = count;
    }
    return std::ranges::none_of(sizes, is_several) && dim == dim_ && count == count_ &&
           parts_.emplace(wrap_dim(constant_of(node.arguments[3]), count), node.arguments[0])
               .second;
  }

  const Graph& graph_;
  const UseDefIndex& index_;
  std::map<std::size_t, GraphArgument> parts_;  // by index
  std::size_t dim_ = 0;
  std::size_t count_ = 0;
  bool complete_ = false;
};

// Replaces each complete sum of SelectedParts by a stack. Later graphs read `needed`.
void stack_selected_parts(LayerGraphs& layer, Graph& graph, ValueSet needed) {
  const UseDefIndex index(layer);
  Graph result{{}, graph.outputs};
  const GraphBuilder emit(layer, result);
  for (const GraphNode& node : graph.nodes) {
    if (const SelectedParts parts(node, graph, index); parts.complete()) {
      const GraphValue stacked = emit("aten::stack", parts.stack_arguments());
      // A stack may be channels-last, and the sum was contiguous.
      result.nodes.push_back(make_node("aten::contiguous", {stacked}, node.outputs));
    } else {
      result.nodes.push_back(node);
    }
  }
  if (result.nodes.size() != graph.nodes.size()) {
    graph = without_unused_nodes(std::move(result), std::move(needed));
  }
}

bool is_contiguous_clone(const GraphNode& node) {
  return node.op == "aten::clone" &&
         equals_integer(node.arguments[1], static_cast<int64_t>(c10::MemoryFormat::Contiguous));
}

// Whether the node only rearranges its operand, whatever its strides. aten::view needs certain
// ones.
bool only_rearranges(const GraphNode& node) {
  return node.op == "aten::reshape" || node.op == "aten::transpose.int" ||
         node.op == "aten::permute" || node.op == "aten::t" || node.op == "aten::clone";
}

void drop_repeated_clones(Graph& graph, const UseDefIndex& index) {
  ValueSet copied_later;  // nothing else reads them, so their strides do not matter
  for (auto node = graph.nodes.rbegin(); node != graph.nodes.rend(); ++node) {
    const bool passes_on = only_rearranges(*node) && node->outputs.size() == 1 &&
                           copied_later.contains(node->outputs.front());
    if (passes_on || is_contiguous_clone(*node) || node->op == "aten::stack") {
      for (const GraphValue value : values_in(node->arguments[0])) {
        if (index.has_one_use(value)) {
          copied_later.insert(value);
        }
      }
    }
    if (passes_on && node->op == "aten::clone") {
      *node = make_node("aten::alias", {node->arguments[0]}, node->outputs);
    }
  }
}

bool reads_storage(const GraphNode& node) {
  return node.op.starts_with("aten::as_strided") || node.op == "aten::view.dtype" ||
         node.op == "aten::view_as_complex";
}

// Replaces contiguous clones by aten::contiguous, because kernels often return that layout anyway.
void copy_only_if_needed(Graph& graph) {
  if (std::ranges::any_of(graph.nodes, reads_storage)) {
    return;  // a clone also resets the storage offset
  }
  for (GraphNode& node : graph.nodes) {
    if (is_contiguous_clone(node)) {
      node = make_node("aten::contiguous", {node.arguments[0]}, node.outputs);
    }
  }
}

}  // namespace

// Three rewrites that change no value:
// - In the backward pass, a sum of select_backward over every index of a dimension becomes a stack.
// - A clone that only reaches another contiguous copy, through reshapes and transposes, is dropped.
//   A reshape still copies where the strides require it.
// - Any other contiguous clone copies only a tensor that is not contiguous.
void remove_layout_copies(LoweredLayer& layer) {
  stack_selected_parts(layer, layer.weight_gradient, {});
  stack_selected_parts(layer, layer.input_gradient, free_values(layer.weight_gradient));
  const UseDefIndex index(layer);
  for (Graph* graph : layer.graphs()) {
    drop_repeated_clones(*graph, index);
    copy_only_if_needed(*graph);
  }
}

}  // namespace millrace::internal
