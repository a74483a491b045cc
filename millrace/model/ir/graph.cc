#include "millrace/model/ir/graph.h"

#include <fmt/format.h>

#include <algorithm>
#include <sstream>

#include "millrace/base/counted.h"
#include "millrace/base/text.h"
#include "millrace/model/ir/operator_table.h"

namespace millrace {
namespace {

GraphArgument default_argument(const c10::IValue& value) {
  if (!value.isList()) {
    return GraphArgument(value);
  }
  GraphList items;
  for (const c10::IValue& item : value.toListRef()) {
    items.emplace_back(item);
  }
  return items;
}

void collect_reads(const GraphArgument& argument, GraphValues& reads) {
  if (argument.value().defined()) {
    reads.push_back(argument.value());
  } else if (const auto* sizes = argument.as<Dimensions>()) {
    reads.push_back(sizes->of);
  } else if (const auto* items = argument.as<GraphList>()) {
    for (const GraphArgument& item : *items) {
      collect_reads(item, reads);
    }
  }
}

template <typename Items>
std::string arguments_text(const Items& items) {
  std::vector<std::string> texts;
  for (const auto& item : items) {
    texts.push_back(to_string(GraphArgument(item)));
  }
  return join(texts, ", ");
}

}  // namespace

bool GraphArgument::operator==(const GraphArgument& other) const {
  const auto is_absent = [](const GraphArgument& each) {
    const auto* constant = each.as<c10::IValue>();
    return constant != nullptr ? constant->isNone()
                               : each.as<GraphValue>() != nullptr && !each.value().defined();
  };
  return content == other.content || (is_absent(*this) && is_absent(other));
}

GraphValues LayerGraphs::new_values(std::size_t count) {
  GraphValues values(count);
  std::generate(values.begin(), values.end(), [this] { return new_value(); });
  return values;
}

LayerGraphs new_layer_graphs(std::size_t num_inputs, std::size_t num_weights) {
  LayerGraphs graphs;
  graphs.inputs = graphs.new_values(num_inputs);
  graphs.weights = graphs.new_values(num_weights);
  graphs.gradients = graphs.new_values(1);
  graphs.sums = graphs.new_values(num_weights);
  return graphs;
}

GraphValues GraphBuilder::call(const std::string& op, GraphList arguments,
                               std::size_t num_outputs) const {
  graph_->nodes.push_back(make_node(op, std::move(arguments), layer_->new_values(num_outputs)));
  return graph_->nodes.back().outputs;
}

GraphNode make_node(const std::string& op, GraphList arguments, GraphValues outputs) {
  const GraphOperator found = find_graph_operator(op);
  const std::vector<c10::Argument>& expected = found.schema().arguments();
  const std::size_t given = arguments.size();
  for (std::size_t i = given; i < expected.size() && expected[i].default_value(); ++i) {
    arguments.push_back(default_argument(*expected[i].default_value()));
  }
  if (arguments.size() != expected.size()) {
    throw Error(ErrorCode::kBadFile, fmt::format("{} takes {}, found {}", op,
                                                 counted(std::ssize(expected), "argument"), given));
  }
  return {op, std::move(arguments), std::move(outputs)};
}

GraphValues reads_of(const GraphNode& node) {
  GraphValues reads;
  for (const GraphArgument& argument : node.arguments) {
    collect_reads(argument, reads);
  }
  return reads;
}

GraphValues reads_of(const GraphArgument& argument) {
  GraphValues reads;
  collect_reads(argument, reads);
  return reads;
}

void collect_size_expressions(const GraphList& arguments, std::vector<SizeExpression>& sizes) {
  for (const GraphArgument& argument : arguments) {
    if (const auto* size = argument.as<SizeExpression>()) {
      sizes.push_back(*size);
    } else if (const auto* items = argument.as<GraphList>()) {
      collect_size_expressions(*items, sizes);
    }
  }
}

void replace_values(GraphArgument& argument, const ValueMap& replacement, bool with_sizes) {
  if (auto* value = std::get_if<GraphValue>(&argument.content)) {
    *value = replacement(*value);
  } else if (auto* sizes = std::get_if<Dimensions>(&argument.content); sizes && with_sizes) {
    sizes->of = replacement(sizes->of);
  } else if (auto* items = std::get_if<GraphList>(&argument.content)) {
    replace_values(*items, replacement, with_sizes);
  }
}

void replace_values(GraphList& arguments, const ValueMap& replacement, bool with_sizes) {
  for (GraphArgument& argument : arguments) {
    replace_values(argument, replacement, with_sizes);
  }
}

std::vector<GraphNode*> all_nodes(LayerGraphs& layer) {
  std::vector<GraphNode*> nodes;
  for (Graph* graph : layer.graphs()) {
    for (GraphNode& node : graph->nodes) {
      nodes.push_back(&node);
    }
  }
  return nodes;
}

ValueSet free_values(const Graph& graph) {
  ValueSet values(graph.outputs.begin(), graph.outputs.end());
  for (auto node = graph.nodes.rbegin(); node != graph.nodes.rend(); ++node) {
    for (const GraphValue output : node->outputs) {
      values.erase(output);
    }
    const GraphValues reads = reads_of(*node);
    values.insert(reads.begin(), reads.end());
  }
  values.erase(GraphValue());
  return values;
}

Graph without_unused_nodes(Graph graph, ValueSet needed) {
  needed.insert(graph.outputs.begin(), graph.outputs.end());
  needed.erase(GraphValue());
  const auto is_needed = [&needed](GraphValue value) { return needed.contains(value); };
  std::vector<GraphNode> used;
  for (auto node = graph.nodes.rbegin(); node != graph.nodes.rend(); ++node) {
    if (node->outputs.empty() || std::ranges::any_of(node->outputs, is_needed)) {
      const GraphValues reads = reads_of(*node);
      needed.insert(reads.begin(), reads.end());
      used.push_back(std::move(*node));
    }
  }
  std::reverse(used.begin(), used.end());
  return {std::move(used), std::move(graph.outputs)};
}

ValueSet prune_layer(LayerGraphs& layer) {
  ValueSet needed(layer.buffer_updates.begin(), layer.buffer_updates.end());
  for (Graph* graph : {&layer.weight_gradient, &layer.input_gradient, &layer.forward}) {
    *graph = without_unused_nodes(std::move(*graph), needed);
    needed.merge(free_values(*graph));
  }
  return needed;
}

void erase_emptied_nodes(LayerGraphs& layer) {
  for (Graph* graph : layer.graphs()) {
    std::erase_if(graph->nodes, [](const GraphNode& node) { return node.op.empty(); });
  }
}

std::string to_string(const GraphArgument& argument) {
  if (const auto* value = argument.as<GraphValue>()) {
    return value->defined() ? fmt::format("%{}", value->index) : "None";
  }
  if (const auto* sizes = argument.as<Dimensions>()) {
    return fmt::format("{}(%{}.shape[{}:{}])", sizes->product ? "prod" : "*", sizes->of.index,
                       sizes->begin,
                       sizes->end == Dimensions::kEnd ? "" : std::to_string(sizes->end));
  }
  if (const auto* items = argument.as<GraphList>()) {
    return fmt::format("[{}]", arguments_text(*items));
  }
  if (const auto* constant = argument.as<c10::IValue>()) {
    std::ostringstream text;
    text << *constant;
    return text.str();
  }
  return argument.as<SizeExpression>()->text();
}

std::string to_string(const GraphNode& node) {
  return fmt::format("{}{}{}({})", arguments_text(node.outputs), node.outputs.empty() ? "" : " = ",
                     node.op, arguments_text(node.arguments));
}

std::string to_string(const Graph& graph) {
  std::string text;
  for (const GraphNode& node : graph.nodes) {
    text += fmt::format("  {}\n", to_string(node));
  }
  return text + fmt::format("  return {}\n", arguments_text(graph.outputs));
}

}  // namespace millrace
