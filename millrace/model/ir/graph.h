// Operator graphs as plain data, which passes may inspect and rewrite. Builtin layers build them
// (GraphBuilder) and converted models are read into them (graph_reader.h). CompiledGraph runs them.
//
// Every value is a tensor and is defined once: by a node, or by its role in LayerGraphs.
#pragma once

#include <ATen/core/ivalue.h>

#include <compare>
#include <cstdint>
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
};

struct GraphNode {
  std::string op;       // "aten::add.Tensor", "aten::mm"; see operator_table.h
  GraphList arguments;  // all of the operator's schema, in its order
  GraphValues outputs;  // flattened
};

struct Graph {
  std::vector<GraphNode> nodes;  // in the order in which they run
  GraphValues outputs;
};

struct GraphConstant {
  at::Tensor stored;     // may be mapped from a file, in the file's dtype
  at::ScalarType dtype;  // that the graphs expect
};

// The three passes of a layer. They share their values: whatever a later graph reads of an earlier
// one is saved for it.
struct LayerGraphs {
  Graph forward;          // returns the layer's outputs
  Graph input_gradient;   // returns a gradient, or no value, per input
  Graph weight_gradient;  // likewise per weight; may not read `weights`

  GraphValues inputs;
  GraphValues weights;    // the layer's own parameters, then the borrowed ones
  GraphValues gradients;  // of the outputs; contiguous
  // Per weight, for weight_gradient: a tensor of its shape, dtype and device, whose elements mean
  // nothing to the graph. It is the sum that the gradient is added to.
  GraphValues sums;
  // The buffers before the forward pass, and their new values. Either may be empty.
  GraphValues buffers;
  GraphValues buffer_updates;
  std::map<GraphValue, GraphConstant> constants;
  // Of converted models: the input that holds the symbols of size expressions, and the key of
  // random draws (docs/model-folder.md).
  GraphValue symbols;
  GraphValue key;
  // Results of the nodes that mixed precision must leave in float32.
  ValueSet without_autocast;
  std::size_t num_values = 0;

  GraphValue new_value() { return {num_values++}; }
  GraphValues new_values(std::size_t count);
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
// What the graph reads or returns, and does not define.
ValueSet free_values(const Graph& graph);
// Without the nodes on which neither the outputs nor `needed` depend. Nodes without outputs stay.
Graph without_unused_nodes(Graph graph, ValueSet needed);
// Likewise for the three graphs. Returns all that they read and do not define themselves.
ValueSet prune_layer(LayerGraphs& layer);

std::string to_string(const GraphArgument& argument);
// One line per node: "%4 = aten::mm(%0, %3)".
std::string to_string(const Graph& graph);

}  // namespace millrace
