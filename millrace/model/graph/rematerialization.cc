#include "millrace/model/graph/rematerialization.h"

#include <map>
#include <optional>
#include <utility>
#include <vector>

#include "millrace/model/graph/pointwise_node.h"

namespace millrace::internal {
namespace {

// Per value. It also bounds the work for a recurrence, whose states all derive from the first.
constexpr int kMostRematerializedNodes = 12;

// Rewrites one backward graph.
class RematerializationPass {
 public:
  // The `pinned` values are saved in any case.
  RematerializationPass(LayerGraphs& layer, Graph& graph, const ValueSet& pinned)
      : layer_(layer), graph_(graph), available_(free_values(graph)) {
    available_.insert(layer.key);
    for (const GraphValue weight : layer.weights) {
      available_.erase(weight);  // the backward pass may get another version
    }
    for (const GraphNode& node : layer.forward.nodes) {
      if (const std::optional<int> cost = cost_of(node)) {
        const GraphValue output = node.outputs.front();
        recipes_[output] = {&node, *cost};
        if (!pinned.contains(output)) {
          available_.erase(output);
        }
      }
    }
  }

  void run() {
    for (GraphNode& node : std::exchange(graph_.nodes, {})) {
      if (pointwise_node(node)) {
        replace_operands(node);
      } else {
        copies_.clear();  // each chain has its own, which never leave the cache
      }
      graph_.nodes.push_back(std::move(node));
    }
  }

 private:
  struct ValueRecipe {
    const GraphNode* node = nullptr;
    int cost = 0;  // in nodes
  };

  std::optional<int> cost_of(const GraphNode& node) const {
    if (!pointwise_node(node)) {
      return std::nullopt;
    }
    int cost = 1;
    for (const GraphValue read : reads_of(node)) {
      if (available_.contains(read)) {
        continue;
      }
      const auto recipe = recipes_.find(read);
      if (recipe == recipes_.end()) {
        return std::nullopt;
      }
      cost += recipe->second.cost;
    }
    return cost <= kMostRematerializedNodes ? std::optional(cost) : std::nullopt;
  }

  void replace_operands(GraphNode& node) {
    for (GraphArgument& argument : node.arguments) {
      auto* value = std::get_if<GraphValue>(&argument.content);
      if (value != nullptr && recipes_.contains(*value) && !available_.contains(*value)) {
        *value = copy_of(*value);
      }
    }
  }

  GraphValue copy_of(GraphValue value) {
    if (!copies_.contains(value)) {
      GraphNode node = *recipes_.at(value).node;
      replace_operands(node);
      node.outputs.front() = copies_[value] = layer_.new_value();
      graph_.nodes.push_back(std::move(node));
    }
    return copies_.at(value);
  }

  LayerGraphs& layer_;
  Graph& graph_;
  ValueSet available_;  // that the graph reads, and will still read
  std::map<GraphValue, ValueRecipe> recipes_;
  std::map<GraphValue, GraphValue> copies_;
};

// The next layer usually saves the outputs.
ValueSet values_saved_anyway(const LayerGraphs& layer) {
  ValueSet saved(layer.forward.outputs.begin(), layer.forward.outputs.end());
  for (const Graph* graph : {&layer.input_gradient, &layer.weight_gradient}) {
    saved.insert(graph->outputs.begin(), graph->outputs.end());
    for (const GraphNode& node : graph->nodes) {
      if (!pointwise_node(node)) {
        const GraphValues reads = reads_of(node);
        saved.insert(reads.begin(), reads.end());
      }
    }
  }
  return saved;
}

}  // namespace

void rematerialize_pointwise(LayerGraphs& layer) {
  ValueSet pinned = values_saved_anyway(layer);
  for (Graph* graph : {&layer.weight_gradient, &layer.input_gradient}) {
    RematerializationPass(layer, *graph, pinned).run();
    pinned.merge(free_values(*graph));
  }
}

}  // namespace millrace::internal
