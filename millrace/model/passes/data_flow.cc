#include "millrace/model/passes/data_flow.h"

namespace millrace::internal {

DataFlow::DataFlow(LayerGraphs& layer) {
  GraphValues returned = layer.buffer_updates;
  for (Graph* graph : {&layer.forward, &layer.input_gradient, &layer.weight_gradient}) {
    for (GraphNode& node : graph->nodes) {
      add(node);
    }
    returned.insert(returned.end(), graph->outputs.begin(), graph->outputs.end());
  }
  for (const GraphValue value : returned) {
    uses_[source(value)].emplace_back();
  }
  uses_.erase(GraphValue());
}

void DataFlow::add(GraphNode& node) {
  nodes_.push_back(&node);
  if (node.op == "millrace::autocast") {
    cast_from_[node.outputs.front()] = source(node.arguments.front());
    return;
  }
  for (std::size_t a = 0; a < node.arguments.size(); ++a) {
    for (const GraphValue value : reads_of(GraphNode{"", GraphList(1, node.arguments[a]), {}})) {
      uses_[source(value)].push_back({&node, a});
    }
  }
}

GraphValue DataFlow::source(const GraphArgument& argument) const {
  const auto* value = argument.as<GraphValue>();
  if (value == nullptr) {
    return {};
  }
  const auto found = cast_from_.find(*value);
  return found == cast_from_.end() ? *value : found->second;
}

std::vector<ValueUse> DataFlow::uses(GraphValue value) const {
  const auto found = uses_.find(value);
  return found == uses_.end() ? std::vector<ValueUse>() : found->second;
}

}  // namespace millrace::internal
