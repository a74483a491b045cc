// Layers that change no value's place: activations and flatten. None has parameters.
#include <utility>

#include "millrace/model/layers.h"
#include "millrace/model/layers/builtin_layer.h"

namespace millrace {
namespace {

// The derivatives of relu and tanh are computed from the output. The next layer saves that as its
// input, so saving it costs no memory.
LayerGraphs relu_graphs(std::size_t /*num_inputs*/) {
  internal::LayerBuilder g;
  const GraphValue y = g.forward("aten::relu", {g.input});
  return g.finish(y, g.backward("aten::threshold_backward", {g.gradient, y, 0}));
}

LayerGraphs tanh_graphs(std::size_t /*num_inputs*/) {
  internal::LayerBuilder g;
  const GraphValue y = g.forward("aten::tanh", {g.input});
  return g.finish(y, g.backward("aten::tanh_backward", {g.gradient, y}));
}

LayerGraphs gelu_graphs(std::size_t /*num_inputs*/) {
  internal::LayerBuilder g;
  const GraphValue y = g.forward("aten::gelu", {g.input});
  return g.finish(y, g.backward("aten::gelu_backward", {g.gradient, g.input}));
}

LayerPtr activation_layer(std::string name, const char* kind, LayerGraphs (*graphs)(std::size_t)) {
  return make_graph_layer({.name = std::move(name),
                           .kind = kind,
                           .outputs = &internal::like_float_input,
                           .graphs = graphs,
                           .flops = &internal::flop_per_element,
                           .splits_samples = true,
                           .row_window = RowWindow{}});
}

LayerGraphs flatten_graphs(std::size_t /*num_inputs*/) {
  internal::LayerBuilder g;
  const GraphValue shape = g.input_shape();
  const GraphValue y =
      g.forward("aten::reshape", {g.input, GraphList{size_of(g.input, 0), product_of(g.input, 1)}});
  return g.finish(y, g.backward("aten::reshape", {g.gradient, GraphList{size_of(g.gradient, 0),
                                                                        sizes_of(shape, 1)}}));
}

TensorSpecs flatten_outputs(const Layer& layer, const TensorSpecs& inputs) {
  const TensorSpec& input = internal::one_input(layer, inputs);
  return {TensorSpec{{input.sample_elements()}, input.dtype}};
}

}  // namespace

LayerPtr relu(std::string name) { return activation_layer(std::move(name), "relu", &relu_graphs); }
LayerPtr tanh(std::string name) { return activation_layer(std::move(name), "tanh", &tanh_graphs); }
LayerPtr gelu(std::string name) { return activation_layer(std::move(name), "gelu", &gelu_graphs); }

LayerPtr flatten(std::string name) {
  return make_graph_layer({.name = std::move(name),
                           .kind = "flatten",
                           .outputs = &flatten_outputs,
                           .graphs = &flatten_graphs,
                           .splits_samples = true});
}

}  // namespace millrace
