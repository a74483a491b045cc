#include "millrace/model/ir/use_def.h"

namespace millrace::internal {

UseDefIndex::UseDefIndex(LayerGraphs& layer, Casts casts) {
  for (Graph* graph : layer.graphs()) {
    for (GraphNode& node : graph->nodes) {
      const bool is_skipped = casts == Casts::kTransparent && node.op == "millrace::autocast";
      for (std::size_t a = 0; !is_skipped && a < node.arguments.size(); ++a) {
        add_uses(reads_of(node.arguments[a]), {graph, &node, a});
      }
      for (const GraphValue output : node.outputs) {
        entries_[output] = {
            graph, &node, is_skipped ? source(node.arguments[0]) : GraphValue(), {}};
      }
    }
    add_uses(graph->outputs, {graph});
  }
  add_uses(layer.buffer_updates, {&layer.forward});
}

void UseDefIndex::add_uses(const GraphValues& values, const ValueUse& use) {
  for (const GraphValue value : values) {
    entries_[source(value)].uses.push_back(use);
  }
}

const UseDefIndex::Entry& UseDefIndex::find(GraphValue value) const {
  static const Entry none;
  const auto found = entries_.find(value);
  return value.defined() && found != entries_.end() ? found->second : none;
}

GraphNode* UseDefIndex::producer(const GraphArgument& argument, const Graph* within) const {
  const Entry& entry = find(argument.value());
  return within == nullptr || within == entry.graph ? entry.producer : nullptr;
}

GraphValue UseDefIndex::source(const GraphArgument& argument) const {
  const GraphValue operand = find(argument.value()).cast_from;
  return operand.defined() ? operand : argument.value();
}

}  // namespace millrace::internal
