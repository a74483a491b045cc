#include <fmt/format.h>

#include <cmath>
#include <utility>

#include "millrace/model/layers.h"
#include "millrace/model/layers/builtin_layer.h"

namespace millrace {
namespace {

LayerGraphs position_graphs(int64_t length, int64_t width) {
  internal::LayerBuilder g(1);
  const GraphValue used = g.forward("aten::slice.Tensor", {g.weight(0), 0, 0, size_of(g.input, 1)});
  const GraphValue y = g.forward("aten::add.Tensor", {g.input, used});
  const GraphValue sum = g.backward_weight("aten::sum.dim_IntList", {g.gradient, GraphList{0}});
  const GraphValue dw = g.backward_weight(
      "aten::slice_backward", {sum, GraphList{length, width}, 0, 0, size_of(g.gradient, 1), 1});
  return g.finish(y, g.gradient, {dw});
}

}  // namespace

LayerPtr position_embedding(std::string name, int64_t length, int64_t width, double deviation) {
  if (length < 1 || width < 1) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("layer \"{}\" (position_embedding): length and width must be at "
                            "least 1, found {} and {}",
                            name, length, width));
  }
  LayerDefinition layer{.name = std::move(name), .kind = "position_embedding"};
  layer.parameters = {{"weight", {length, width}, std::sqrt(3.0) * deviation}};
  layer.outputs = [length, width](const Layer& self, const TensorSpecs& inputs) {
    const TensorSpec& input = internal::float_input(self, inputs);
    const std::vector<int64_t>& shape = input.sample_shape;
    if (shape.size() != 2 || shape[0] > length || shape[1] != width) {
      internal::refuse_input(self, fmt::format("[at most {}, {}]", length, width), input);
    }
    return inputs;
  };
  layer.flops = &internal::flop_per_element;
  layer.graphs = [length, width](std::size_t) { return position_graphs(length, width); };
  return make_graph_layer(std::move(layer));
}

}  // namespace millrace
