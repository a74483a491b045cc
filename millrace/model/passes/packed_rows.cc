#include "millrace/model/passes/packed_rows.h"

#include <algorithm>
#include <map>
#include <memory>
#include <utility>

#include "millrace/model/ops/attention.h"
#include "millrace/model/passes/lowered_layer.h"

namespace millrace::internal {
namespace {

bool finds_live_rows(const GraphNode& node) {
  return node.op == "millrace::live_rows" && node.outputs.size() == 2;
}

bool finds_rows(const GraphNode& node) {
  return finds_live_rows(node) || (node.op == "millrace::equal_rows" && node.outputs.size() == 2);
}

class PackingRemoval {
 public:
  void rewrite(Graph& graph) {
    for (GraphNode& node : std::exchange(graph.nodes, {})) {
      for (GraphArgument& argument : node.arguments) {
        replace(argument);
      }
      if (finds_live_rows(node)) {
        sizes_[node.outputs[0]] = node.arguments;
        replaced_[node.outputs[1]] = GraphValue();  // attention's live queries
      }
      const auto* moved = moves_rows(node) ? node.arguments[0].as<GraphValue>() : nullptr;
      if (moved != nullptr && node.outputs.size() == 1 && node.outputs[0].defined()) {
        replaced_[node.outputs[0]] = *moved;
      } else {
        graph.nodes.push_back(std::move(node));
      }
    }
    for (GraphValue& output : graph.outputs) {
      output = replacement(output);
    }
  }

 private:
  GraphValue replacement(GraphValue value) const {
    const auto found = replaced_.find(value);
    return found == replaced_.end() ? value : found->second;
  }

  void replace(GraphArgument& argument) const {
    if (const auto* value = argument.as<GraphValue>()) {
      const GraphValue other = replacement(*value);
      argument = other.defined() ? GraphArgument(other) : GraphArgument();
    } else if (auto* items = std::get_if<GraphList>(&argument.content)) {
      for (GraphArgument& item : *items) {
        replace(item);
      }
    } else if (auto* size = std::get_if<Dimensions>(&argument.content)) {
      if (const auto found = sizes_.find(size->of); found != sizes_.end()) {
        const bool has_samples = size->begin == 0;
        argument = found->second[!has_samples ? 2 : size->end == 1 ? 1 : 3];
      } else if (replacement(size->of).defined()) {
        size->of = replacement(size->of);
      }
    }
  }

  std::map<GraphValue, GraphValue> replaced_;
  std::map<GraphValue, GraphList> sizes_;  // by rows: the arguments of their live_rows
};

}  // namespace

bool moves_rows(const GraphNode& node) {
  return node.op == "millrace::pack_rows" || node.op == "millrace::unpack_rows" ||
         node.op == "millrace::repeat_rows" || node.op == "millrace::sum_repeated_rows";
}

LayerGraphs on_all_rows(LayerGraphs layer) {
  if (std::ranges::any_of(layer.forward.nodes, finds_live_rows)) {
    PackingRemoval removal;
    for (Graph* graph : layer.graphs()) {
      removal.rewrite(*graph);
    }
    prune_layer(layer);
  }
  return layer;
}

void remove_row_packing(LoweredLayer& layer) {
  LayerGraphs& graphs = layer;
  graphs = on_all_rows(std::move(graphs));
}

// Adds the variant that runs on the live rows only, and takes them as further inputs.
void pack_rows(LoweredLayer& layer) {
  if (std::ranges::none_of(layer.forward.nodes, finds_live_rows)) {
    return;
  }
  LoweredLayer packed = layer;
  Graph finder{layer.forward.nodes, {}};
  std::erase_if(finder.nodes, [](const GraphNode& node) { return node.outputs.empty(); });
  for (GraphNode& node : finder.nodes) {
    if (finds_rows(node)) {
      for (GraphValue& output : node.outputs) {
        output = output.defined() ? output : packed.new_value();
        finder.outputs.push_back(output);
        packed.inputs.push_back(output);
      }
    }
  }
  packed.num_row_inputs = finder.outputs.size();
  std::erase_if(packed.forward.nodes, finds_rows);
  for (GraphNode* node : all_nodes(packed)) {
    // A device's fused kernels compute all queries.
    if (layer.target == Target::kDevice && node->op.starts_with("millrace::attention")) {
      node->arguments.at(AttentionCall::kLiveQueries) = GraphArgument();
    }
  }
  prune_layer(packed);
  layer.packed = std::make_shared<LayerVariant>(
      LayerVariant{std::move(packed), without_unused_nodes(std::move(finder), {})});
}

}  // namespace millrace::internal
