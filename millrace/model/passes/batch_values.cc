// The pass share_batch_values: takes out of the forward graph what depends only on the batch and on
// small constants, so that the layers of a stage compute and save it once (exec/shared_graph.h).
#include <algorithm>
#include <map>
#include <utility>

#include "millrace/model/ir/operator_table.h"
#include "millrace/model/passes/lowered_layer.h"

namespace millrace::internal {
namespace {

constexpr int64_t kMostSharedConstantElements = 4096;
constexpr std::size_t kLeastSharedNodes = 6;

// What a value is computed from.
struct BatchSources {
  ValueSet constants{};
  bool has_batch = false;  // its values or its sizes
};

bool is_short_vector(const at::Tensor& tensor) {
  return tensor.numel() <= kMostSharedConstantElements &&
         std::ranges::count(tensor.sizes(), 1) + 1 >= tensor.dim();
}

bool is_pure_function(const GraphNode& node) {
  if (!node.op.starts_with("aten::") || node.outputs.size() != 1) {
    return false;
  }
  const GraphOperator op = find_graph_operator(node.op);
  return !op.is_random() && !op.schema().is_mutable();
}

// Returns the values that need no weight, no earlier layer and no random draw.
std::map<GraphValue, BatchSources> find_batch_values(const LoweredLayer& layer) {
  std::map<GraphValue, BatchSources> found;
  for (const GraphValue input : layer.batch_inputs) {
    found[input].has_batch = true;
  }
  for (std::size_t i = 0; i < layer.input_gradient.outputs.size(); ++i) {
    if (layer.input_gradient.outputs[i].defined()) {
      found.erase(layer.inputs.at(i));
    }
  }
  for (const auto& [value, constant] : layer.constants) {
    if (is_short_vector(constant.stored)) {
      found[value].constants = {value};
    }
  }
  for (const GraphNode& node : layer.forward.nodes) {
    const GraphValues reads = reads_of(node);
    const auto is_found = [&found](GraphValue value) { return found.contains(value); };
    if (std::ranges::all_of(reads, is_found) && is_pure_function(node) &&
        node.outputs.front().defined()) {
      std::vector<SizeExpression> sizes;
      collect_size_expressions(node.arguments, sizes);
      BatchSources sources{.has_batch = !sizes.empty()};
      for (const GraphValue read : reads) {
        const BatchSources& of_read = found.at(read);
        sources.constants.insert(of_read.constants.begin(), of_read.constants.end());
        sources.has_batch = sources.has_batch || of_read.has_batch;
      }
      found[node.outputs.front()] = std::move(sources);
    }
  }
  return found;
}

// Returns those of the batch values that the rest of the layer reads, by the constants that they
// depend on. One layer's own constant thus does not keep the other values from being shared.
std::map<ValueSet, GraphValues> read_by_the_rest(LoweredLayer& layer,
                                                 const std::map<GraphValue, BatchSources>& found) {
  ValueSet read;
  for (const GraphNode* node : all_nodes(layer)) {
    if (node->outputs.size() != 1 || !found.contains(node->outputs.front())) {
      const GraphValues own = reads_of(*node);
      read.insert(own.begin(), own.end());
    }
  }
  std::map<ValueSet, GraphValues> groups;
  for (const GraphValue value : read) {
    const auto sources = found.find(value);
    if (sources != found.end() && sources->second.has_batch &&
        !layer.batch_inputs.contains(value)) {
      groups[sources->second.constants].push_back(value);
    }
  }
  return groups;
}

}  // namespace

void share_batch_values(LoweredLayer& layer) {
  ValueSet shared;
  for (auto& [constants, values] : read_by_the_rest(layer, find_batch_values(layer))) {
    Graph graph{layer.forward.nodes, std::move(values)};
    std::erase_if(graph.nodes, [](const GraphNode& node) { return node.outputs.empty(); });
    graph = without_unused_nodes(std::move(graph), {});
    if (graph.nodes.size() >= kLeastSharedNodes) {
      shared.insert(graph.outputs.begin(), graph.outputs.end());
      layer.shared_graphs.push_back(std::move(graph));
    }
  }
  if (!shared.empty()) {
    std::erase_if(layer.forward.nodes, [&shared](const GraphNode& node) {
      return node.outputs.size() == 1 && shared.contains(node.outputs.front());
    });
    prune_layer(layer);
  }
}

}  // namespace millrace::internal
