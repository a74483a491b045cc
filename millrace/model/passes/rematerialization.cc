// Trades saved activations for pointwise work in the backward pass.
#include <algorithm>
#include <map>
#include <optional>
#include <ranges>
#include <utility>

#include "millrace/model/ir/node_arguments.h"
#include "millrace/model/ir/pointwise_node.h"
#include "millrace/model/passes/lowered_layer.h"

namespace millrace::internal {
namespace {

// The limit per value. It also bounds the work for a recurrence, whose states all derive from the
// first.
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
    replace_values(node.arguments, [this](GraphValue value) {
      return recipes_.contains(value) && !available_.contains(value) ? copy_of(value) : value;
    });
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

// What other operators than pointwise ones read, and the outputs, which the next layer usually
// saves.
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

bool is_row_norm(const GraphNode& node) {
  return node.op == "aten::native_layer_norm" || node.op == "millrace::rms_norm";
}

class LinearInputPass {
 public:
  explicit LinearInputPass(LayerGraphs& layer)
      : layer_(layer), saved_(free_values(layer.input_gradient)) {
    for (const GraphValue weight : layer.weights) {
      saved_.erase(weight);
    }
    ValueSet held = saved_;  // whose memory a copy would not free
    held.insert(layer.forward.outputs.begin(), layer.forward.outputs.end());
    for (const GraphNode& node : layer.forward.nodes | std::views::reverse) {
      if (is_reshape(node.op) && !node.outputs.empty() && held.contains(node.outputs.front())) {
        const GraphValues bases = values_in(node.arguments.front());
        held.insert(bases.begin(), bases.end());
      }
    }
    for (const GraphNode& node : layer.forward.nodes) {
      if (const std::optional<int> cost = cost_of(node);
          cost && !held.contains(node.outputs.front())) {
        recipes_[node.outputs.front()] = {node, *cost};
      }
    }
  }

  void run() {
    for (GraphNode& node : std::exchange(layer_.weight_gradient.nodes, {})) {
      append(std::move(node));
    }
  }

 private:
  struct Recipe {
    GraphNode node;
    int cost = 0;  // in nodes
  };

  bool is_weight(GraphValue value) const { return std::ranges::count(layer_.weights, value) > 0; }

  bool is_norm_parameter(const GraphNode& node, GraphValue value) const {
    return is_row_norm(node) && values_in(node.arguments.front()) != GraphValues{value} &&
           (is_weight(value) || layer_.constants.contains(value));
  }

  std::optional<int> cost_of(const GraphNode& node) const {
    const std::optional<PointwiseNode> pointwise = pointwise_node(node);
    // Random draws cost too much.
    const bool is_cheap = (pointwise && pointwise->op) || is_reshape(node.op) || is_row_norm(node);
    if (!is_cheap || node.outputs.empty() || !node.outputs.front().defined()) {
      return std::nullopt;
    }
    int cost = 1;
    for (const GraphValue read : reads_of(node)) {
      if (const auto recipe = recipes_.find(read); recipe != recipes_.end()) {
        cost += recipe->second.cost;
      } else if (!saved_.contains(read) && !is_norm_parameter(node, read)) {
        return std::nullopt;
      }
    }
    return cost <= kMostRematerializedNodes ? std::optional(cost) : std::nullopt;
  }

  void append(GraphNode node) {
    for (GraphArgument& argument : node.arguments) {
      if (recipes_.contains(argument.value())) {
        argument = copy_of(argument.value());
      }
    }
    layer_.weight_gradient.nodes.push_back(std::move(node));
  }

  GraphValue copy_of(GraphValue value) {
    if (!copies_.contains(value)) {
      GraphNode node = recipes_.at(value).node;
      // An update may change a norm's weight before the backward pass.
      replace_values(node.arguments, [this](GraphValue read) {
        return is_weight(read) ? GraphBuilder(layer_, layer_.forward)("aten::clone", {read}) : read;
      });
      std::ranges::fill(node.outputs, GraphValue());
      node.outputs.front() = copies_[value] = layer_.new_value();
      append(std::move(node));
    }
    return copies_.at(value);
  }

  LayerGraphs& layer_;
  ValueSet saved_;  // for the input gradient
  std::map<GraphValue, Recipe> recipes_;
  std::map<GraphValue, GraphValue> copies_;
};

}  // namespace

// Recomputes a value that only the weight gradient reads, such as a linear layer's input, if it is
// an activation, a layer norm or an RMSNorm of what the input gradient reads. Each costs a pass
// over memory; together they are about a third of what a transformer block saves.
void rematerialize_linear_inputs(LoweredLayer& layer) { LinearInputPass(layer).run(); }

// Recomputes a forward value instead of saving it, if only pointwise nodes of the backward pass
// read it, and a few pointwise nodes derive it from what that pass reads anyway. Examples are a
// dropout mask and the intermediates of a written-out GELU.
void rematerialize_pointwise(LoweredLayer& layer) {
  ValueSet pinned = values_saved_anyway(layer);
  for (Graph* graph : {&layer.weight_gradient, &layer.input_gradient}) {
    RematerializationPass(layer, *graph, pinned).run();
    pinned.merge(free_values(*graph));
  }
}

}  // namespace millrace::internal
