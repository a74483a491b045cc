// The sum of several inputs, where a skip edge ends, and the difference of two.
#include <fmt/format.h>

#include <utility>

#include "millrace/model/layers.h"
#include "millrace/model/layers/builtin_layer.h"

namespace millrace {
namespace {

LayerGraphs add_graphs(std::size_t num_inputs) {
  internal::LayerBuilder g(/*num_weights=*/0, num_inputs);
  GraphValue sum = g.input;
  for (std::size_t i = 1; i < num_inputs; ++i) {
    sum = g.forward("aten::add.Tensor", {sum, g.graphs.inputs[i]});
  }
  return g.finish(sum, g.gradient);
}

LayerGraphs subtract_graphs(std::size_t num_inputs) {
  internal::LayerBuilder g(/*num_weights=*/0, num_inputs);
  const GraphValue difference = g.forward("aten::sub.Tensor", {g.input, g.graphs.inputs[1]});
  const GraphValue negated = g.backward("aten::neg", {g.gradient});
  LayerGraphs graphs = g.finish(difference, g.gradient);
  graphs.input_gradient.outputs[1] = negated;
  return graphs;
}

TensorSpecs like_equal_inputs(const Layer& layer, const TensorSpecs& inputs) {
  internal::expect_float(layer, inputs[0]);
  for (const TensorSpec& input : inputs) {
    if (input != inputs[0]) {
      internal::refuse_input(layer, "inputs of one shape: " + to_string(inputs[0]), input);
    }
  }
  return {inputs[0]};
}

TensorSpecs add_outputs(const Layer& layer, const TensorSpecs& inputs) {
  if (inputs.size() < 2) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("layer \"{}\" (add) takes at least two inputs, found {}", layer.name(),
                            inputs.size()));
  }
  return like_equal_inputs(layer, inputs);
}

TensorSpecs subtract_outputs(const Layer& layer, const TensorSpecs& inputs) {
  if (inputs.size() != 2) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("layer \"{}\" (subtract) takes two inputs, found {}", layer.name(),
                            inputs.size()));
  }
  return like_equal_inputs(layer, inputs);
}

double add_flops(const TensorSpecs& inputs) {
  return static_cast<double>(inputs.size() - 1) * internal::flop_per_element(inputs);
}

}  // namespace

LayerPtr add(std::string name) {
  return make_graph_layer({.name = std::move(name),
                           .kind = "add",
                           .num_inputs = LayerDefinition::kAnyInputs,
                           .outputs = &add_outputs,
                           .graphs = &add_graphs,
                           .flops = &add_flops,
                           .splits_samples = true,
                           .row_window = RowWindow{}});
}

LayerPtr subtract(std::string name) {
  return make_graph_layer({.name = std::move(name),
                           .kind = "subtract",
                           .num_inputs = 2,
                           .outputs = &subtract_outputs,
                           .graphs = &subtract_graphs,
                           .flops = &add_flops});
}

}  // namespace millrace
