// Operator graphs as plain data, which passes may inspect and rewrite. Builtin layers build them
// (GraphBuilder) and converted models are read into them (model/convert). CompiledGraph runs them.
//
// Every value is a tensor and is defined once: by a node, or by its role in LayerGraphs.
#pragma once

#include <ATen/core/ivalue.h>

#include <array>
#include <compare>
#include <cstdint>
#include <functional>
#include <map>
#include <set>
#include <string>
#include <utility>
#include <variant>
#include <vector>

#include "millrace/model/ir/size_expression.h"

namespace millrace {

// The number of a value. The default stands for no value, such as an unused output.
struct GraphValue {
  std::size_t index = SIZE_MAX;
  bool defined() const { return index != SIZE_MAX; }
  auto operator<=>(const GraphValue&) const = default;
};
using GraphValues = std::vector<GraphValue>;
using ValueSet = std::set<GraphValue>;

// `of.shape[begin:end]` in Python's notation, read when the graph runs. In a list it stands for all
// these sizes. With `product` it is one number.
struct Dimensions {
  static constexpr int64_t kEnd = INT64_MAX;
  GraphValue of;
  int64_t begin = 0;
  int64_t end = kEnd;
  bool product = false;

  bool operator==(const Dimensions&) const = default;
};
inline Dimensions sizes_of(GraphValue of, int64_t begin, int64_t end = Dimensions::kEnd) {
  return {of, begin, end, false};
}
inline Dimensions product_of(GraphValue of, int64_t begin, int64_t end = Dimensions::kEnd) {
  return {of, begin, end, true};
}
inline Dimensions size_of(GraphValue of, uint8_t dim) { return product_of(of, dim, dim + 1); }

struct GraphArgument;
using GraphList = std::vector<GraphArgument>;

// A constant is None, a number, a string or a device. Dtypes and memory formats are integers.
struct GraphArgument {
  std::variant<c10::IValue, GraphValue, Dimensions, SizeExpression, GraphList> content;

  GraphArgument() = default;  // None
  explicit GraphArgument(c10::IValue constant) : content(std::move(constant)) {}
  GraphArgument(bool flag) : GraphArgument(c10::IValue(flag)) {}
  GraphArgument(int number) : GraphArgument(c10::IValue(number)) {}
  GraphArgument(int64_t number) : GraphArgument(c10::IValue(number)) {}
  GraphArgument(double number) : GraphArgument(c10::IValue(number)) {}
  GraphArgument(const char* text) : GraphArgument(c10::IValue(text)) {}
  GraphArgument(GraphValue value) : content(std::in_place_type<GraphValue>, value) {}
  GraphArgument(Dimensions sizes) : content(std::in_place_type<Dimensions>, sizes) {}
  GraphArgument(SizeExpression size)
      : content(std::in_place_type<SizeExpression>, std::move(size)) {}
  GraphArgument(GraphList items) : content(std::in_place_type<GraphList>, std::move(items)) {}

  // Null if it is of another kind.
  template <typename Kind>
  const Kind* as() const {
    return std::get_if<Kind>(&content);
  }
  // No value if it is of another kind.
  GraphValue value() const {
    return as<GraphValue>() == nullptr ? GraphValue() : *as<GraphValue>();
  }

  // Constants of different types differ, as 1 and 1.0 do. None equals no value.
  bool operator==(const GraphArgument& other) const;
};

struct GraphNode {
  std::string op;       // "aten::add.Tensor", "aten::mm"; see operator_table.h
  GraphList arguments;  // all of the operator's schema, in its order
  GraphValues outputs;  // flattened

  bool operator==(const GraphNode&) const = default;
};

struct Graph {
  std::vector<GraphNode> nodes;  // in the order in which they run
  GraphValues outputs;

  bool operator==(const Graph&) const = default;
};

struct GraphConstant {
  at::Tensor stored;     // may be mapped from a file, in the file's dtype
  at::ScalarType dtype;  // that the graphs expect

  bool operator==(const GraphConstant& other) const {
    return stored.is_same(other.stored) && dtype == other.dtype;
  }
};

// The three graphs of a layer. They share their values: whatever a later graph reads of an earlier
// one is saved for it.
struct LayerGraphs {
  Graph forward;          // returns the layer's outputs
  Graph input_gradient;   // returns a gradient, or no value, per input
  Graph weight_gradient;  // likewise per weight; may not read `weights`

  GraphValues inputs;
  GraphValues weights;    // the layer's own parameters, then the borrowed ones
  GraphValues gradients;  // of the outputs; contiguous
  // Per weight: the sum that its gradient is added to. Until the pass accumulate_gradients,
  // weight_gradient may use only its shape, dtype and device.
  GraphValues sums;
  // The buffers before the forward pass, and their new values. Either may be empty.
  GraphValues buffers;
  GraphValues buffer_updates;
  std::map<GraphValue, GraphConstant> constants;
  bool is_converted = false;  // traced from PyTorch, not built by a builtin layer
  // Of converted models: the input that holds the symbols of size expressions, and the key of
  // random draws (docs/model-folder.md).
  GraphValue symbols;
  GraphValue key;
  ValueSet batch_inputs;  // of converted models: the inputs that every layer gets
  // Results of the nodes that mixed precision must leave in float32.
  ValueSet without_autocast;
  std::size_t num_values = 0;

  GraphValue new_value() { return {num_values++}; }
  GraphValues new_values(std::size_t count);
  // In the order in which they run.
  std::array<Graph*, 3> graphs() { return {&forward, &input_gradient, &weight_gradient}; }

  bool operator==(const LayerGraphs&) const = default;
};

// Empty graphs for a layer with one output, with values for inputs, weights, gradient and sums.
LayerGraphs new_layer_graphs(std::size_t num_inputs, std::size_t num_weights);

// Appends nodes to a graph whose values belong to `layer`. Both must outlive it.
class GraphBuilder {
 public:
  GraphBuilder(LayerGraphs& layer, Graph& graph) : layer_(&layer), graph_(&graph) {}

  // Trailing arguments with defaults may be left out. Throws as make_node() does.
  GraphValues call(const std::string& op, GraphList arguments, std::size_t num_outputs) const;
  GraphValue operator()(const std::string& op, GraphList arguments) const {
    return call(op, std::move(arguments), 1).front();
  }

 private:
  LayerGraphs* layer_;
  Graph* graph_;
};

// Adds the default arguments. Throws Error(kBadFile) for an unknown operator or a wrong number of
// arguments.
GraphNode make_node(const std::string& op, GraphList arguments, GraphValues outputs);

// The values among the arguments, with repetitions. Those of Dimensions count.
GraphValues reads_of(const GraphNode& node);
GraphValues reads_of(const GraphArgument& argument);
// Appends the size expressions among the arguments, also those in lists.
void collect_size_expressions(const GraphList& arguments, std::vector<SizeExpression>& sizes);
// The values that the graph reads or returns, and does not define.
ValueSet free_values(const Graph& graph);
// Replaces each value among the arguments, also in lists. Those of Dimensions only `with_sizes`.
using ValueMap = std::function<GraphValue(GraphValue)>;
void replace_values(GraphArgument& argument, const ValueMap& replacement, bool with_sizes = false);
void replace_values(GraphList& arguments, const ValueMap& replacement, bool with_sizes = false);
// The nodes of all three graphs, in the order in which they run.
std::vector<GraphNode*> all_nodes(LayerGraphs& layer);

// Removes the nodes on which neither the outputs nor `needed` depend. Nodes without outputs stay.
Graph without_unused_nodes(Graph graph, ValueSet needed);
// Does that to the three graphs. Returns the values that any of them reads and does not define.
ValueSet prune_layer(LayerGraphs& layer);
// Removes the nodes that a pass has set to GraphNode(), which kept pointers to the others valid.
void erase_emptied_nodes(LayerGraphs& layer);

std::string to_string(const GraphArgument& argument);
// Such as "%4 = aten::mm(%0, %3)". A graph has one indented line per node.
std::string to_string(const GraphNode& node);
std::string to_string(const Graph& graph);

}  // namespace millrace
