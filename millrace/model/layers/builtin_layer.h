// What the definitions of builtin layers share. Private to `model`.
#pragma once

#include "millrace/model/exec/graph_layer.h"
#include "millrace/model/internal/native.h"

namespace millrace::internal {

// The only input of a layer that takes one of float32 or float64; anything else is refused.
inline const TensorSpec& float_input(const Layer& layer, const TensorSpecs& inputs) {
  const TensorSpec& input = one_input(layer, inputs);
  expect_float(layer, input);
  return input;
}

// LayerDefinition::outputs of a layer that keeps the shape of its floating-point input.
inline TensorSpecs like_float_input(const Layer& layer, const TensorSpecs& inputs) {
  return {float_input(layer, inputs)};
}

// LayerDefinition::flops of a layer with one operation per element of its input.
inline double flop_per_element(const TensorSpecs& inputs) {
  return static_cast<double>(inputs[0].sample_elements());
}

// Empty graphs of a layer with one output, and a builder for each.
struct LayerBuilder {
  explicit LayerBuilder(std::size_t num_weights = 0, std::size_t num_inputs = 1)
      : graphs(new_layer_graphs(num_inputs, num_weights)) {}
  LayerBuilder(const LayerBuilder&) = delete;
  LayerBuilder& operator=(const LayerBuilder&) = delete;

  // No value where there are fewer: a missing bias.
  GraphValue weight(std::size_t i) const {
    return i < graphs.weights.size() ? graphs.weights[i] : GraphValue();
  }

  // A tensor without elements that saves the input's sizes from dimension 1 on.
  GraphValue input_shape() const {
    return forward("aten::new_empty", {input, GraphList{0, sizes_of(input, 1)}});
  }

  // Gradients beyond the number of weights are dropped.
  LayerGraphs finish(GraphValue output, GraphValue input_gradient,
                     GraphValues weight_gradients = {}) {
    weight_gradients.resize(graphs.weights.size());
    graphs.forward.outputs = {output};
    graphs.input_gradient.outputs.assign(graphs.inputs.size(), input_gradient);
    graphs.weight_gradient.outputs = std::move(weight_gradients);
    return std::move(graphs);
  }

  LayerGraphs graphs;
  const GraphValue input = graphs.inputs.front();
  const GraphValue gradient = graphs.gradients.front();
  const GraphBuilder forward{graphs, graphs.forward};
  const GraphBuilder backward{graphs, graphs.input_gradient};
  const GraphBuilder backward_weight{graphs, graphs.weight_gradient};
};

}  // namespace millrace::internal
