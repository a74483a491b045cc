#include <utility>

#include "millrace/model/layers.h"
#include "millrace/model/layers/builtin_layer.h"

namespace millrace {
namespace {

LayerGraphs average_pool_graphs(std::size_t /*num_inputs*/) {
  internal::LayerBuilder g;
  const GraphValue shape = g.input_shape();
  const GraphValue y = g.forward("aten::mean.dim", {g.input, GraphList{2, 3}});
  GraphValue dx = g.backward("aten::div.Scalar", {g.gradient, product_of(shape, 2)});
  dx = g.backward("aten::view", {dx, GraphList{sizes_of(g.gradient, 0), 1, 1}});
  dx = g.backward("aten::expand", {dx, GraphList{size_of(g.gradient, 0), sizes_of(shape, 1)}});
  return g.finish(y, g.backward("aten::contiguous", {dx}));
}

TensorSpecs average_pool_outputs(const Layer& layer, const TensorSpecs& inputs) {
  const TensorSpec& input = internal::float_input(layer, inputs);
  if (input.sample_shape.size() != 3) {
    internal::refuse_input(layer, "[channels, height, width]", input);
  }
  return {TensorSpec{{input.sample_shape[0]}, input.dtype}};
}

}  // namespace

LayerPtr global_average_pool(std::string name) {
  return make_graph_layer({.name = std::move(name),
                           .kind = "global_average_pool",
                           .outputs = &average_pool_outputs,
                           .graphs = &average_pool_graphs,
                           .flops = &internal::flop_per_element});
}

}  // namespace millrace
