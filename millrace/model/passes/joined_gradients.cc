// A converted layer's backward pass in fewer operator calls.
#include <ATen/ops/_foreach_add.h>

#include <map>
#include <string>
#include <utility>
#include <vector>

#include "millrace/model/ir/operator_table.h"
#include "millrace/model/passes/lowered_layer.h"

namespace millrace::internal {
namespace {

// Adds each gradient to its sum. Pairs that differ in dtype or layout are added separately, because
// one of them would make libtorch add all pairs one by one.
Tensors accumulate_all_kernel(const KernelCall& call) {
  const c10::ArrayRef<c10::IValue> sums = call.arguments[0].toListRef();
  const c10::ArrayRef<c10::IValue> gradients = call.arguments[1].toListRef();
  Tensors like_sums;
  Tensors like_gradients;
  for (std::size_t i = 0; i < sums.size(); ++i) {
    const at::Tensor& sum = sums[i].toTensor();
    const at::Tensor& gradient = gradients[i].toTensor();
    if (!gradient.defined()) {
      continue;
    }
    if (sum.scalar_type() == gradient.scalar_type() && sum.sizes() == gradient.sizes() &&
        sum.is_contiguous() && gradient.is_contiguous()) {
      like_sums.push_back(sum);
      like_gradients.push_back(gradient);
    } else {
      sum.add_(gradient);
    }
  }
  if (!like_sums.empty()) {
    at::_foreach_add_(like_sums, like_gradients);
  }
  return {};
}

const InternalOperator kAccumulateAllOperator(
    "millrace::accumulate_all_(Tensor(a!)[] sums, Tensor[] gradients) -> ()",
    &accumulate_all_kernel);

// Groups the backward nodes of each convolution by all arguments but the output mask and the
// weight, of which the weight gradient's node has only the shape.
std::map<std::string, std::vector<GraphNode*>> convolution_halves(Graph& graph) {
  std::map<std::string, std::vector<GraphNode*>> halves;
  for (GraphNode& node : graph.nodes) {
    if (node.op == "aten::convolution_backward" && node.outputs.size() == 3) {
      GraphList common = node.arguments;
      common.pop_back();
      common.erase(common.begin() + 2);
      halves[millrace::to_string(GraphArgument(std::move(common)))].push_back(&node);
    }
  }
  return halves;
}

// Moves the results of `second` to `first`.
void join_convolution_halves(GraphNode& first, GraphNode& second) {
  if (!first.outputs[0].defined() || first.outputs[1].defined() || first.outputs[2].defined() ||
      second.outputs[0].defined()) {
    return;
  }
  std::swap(first.outputs[1], second.outputs[1]);
  std::swap(first.outputs[2], second.outputs[2]);
  first.arguments.back() = GraphList{true, first.outputs[1].defined(), first.outputs[2].defined()};
}

// Replaces the separate additions of a weight-gradient graph by one multi-tensor addition at its
// end.
Graph with_joined_additions(Graph accumulating, LayerGraphs& layer) {
  GraphList sums;
  GraphList gradients;
  for (GraphNode& node : std::exchange(accumulating.nodes, {})) {
    if (node.op == "millrace::accumulate_") {
      sums.push_back(node.arguments[0]);
      gradients.push_back(node.arguments[1]);
      continue;
    }
    if (node.op == "millrace::accumulate_convolution_") {
      node.op = "aten::convolution_backward";
      node.outputs[1] = layer.new_value();
      sums.push_back(node.arguments[0]);
      gradients.emplace_back(node.outputs[1]);
      node.arguments.erase(node.arguments.begin());
    }
    accumulating.nodes.push_back(std::move(node));
  }
  GraphBuilder(layer, accumulating)
      .call("millrace::accumulate_all_",
            {GraphArgument(std::move(sums)), GraphArgument(std::move(gradients))}, 0);
  return accumulating;
}

// Returns both halves as one graph, in which one operator computes all gradients of a convolution.
Graph joined_backward(Graph input_gradient, const Graph& weight_gradient) {
  Graph graph = std::move(input_gradient);
  ValueSet written;  // results of the operators that add in place
  for (const GraphNode& node : weight_gradient.nodes) {
    graph.nodes.push_back(node);
    if (find_graph_operator(node.op).schema().is_mutable()) {
      written.insert(node.outputs.begin(), node.outputs.end());
    }
  }
  for (const auto& [arguments, halves] : convolution_halves(graph)) {
    if (halves.size() == 2) {
      join_convolution_halves(*halves[0], *halves[1]);
    }
  }
  return without_unused_nodes(std::move(graph), std::move(written));
}

}  // namespace

// Leaves the three graphs as they are, for a backward pass that reports each sum as it completes.
void join_gradients(LoweredLayer& layer) {
  layer.joined_weight_gradient = with_joined_additions(layer.weight_gradient, layer);
  layer.joined_backward = joined_backward(layer.input_gradient, *layer.joined_weight_gradient);
}

}  // namespace millrace::internal
