#include <fmt/format.h>

#include <utility>

#include "millrace/model/layers.h"
#include "millrace/model/layers/builtin_layer.h"

namespace millrace {
namespace {

LayerGraphs layer_norm_graphs(int64_t width) {
  constexpr double kLayerNormEpsilon = 1e-5;
  internal::LayerBuilder g(2);
  const GraphValue x = g.forward("aten::contiguous", {g.input});
  // The output, the mean, and one over the deviation.
  const GraphValues y =
      g.forward.call("aten::native_layer_norm",
                     {x, GraphList{width}, g.weight(0), g.weight(1), kLayerNormEpsilon}, 3);
  const auto differentiate = [&](const GraphBuilder& pass, GraphValue weight, GraphList wanted) {
    return pass.call(
        "aten::native_layer_norm_backward",
        {g.gradient, x, GraphList{width}, y[1], y[2], weight, weight, std::move(wanted)}, 3);
  };
  const GraphValue dx = differentiate(g.backward, g.weight(0), {true, false, false})[0];
  // The gradients of weight and bias need only their shape.
  const GraphValues dw = differentiate(g.backward_weight, g.graphs.sums[0], {false, true, true});
  return g.finish(y[0], dx, {dw[1], dw[2]});
}

}  // namespace

LayerPtr layer_norm(std::string name, int64_t width) {
  if (width < 1) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("layer \"{}\" (layer_norm): the width must be at least 1, found {}",
                            name, width));
  }
  LayerDefinition layer{.name = std::move(name), .kind = "layer_norm", .joins_kept = true};
  layer.parameters = {{"weight", {width}, 0, 1}, {"bias", {width}, 0, 0}};
  layer.outputs = [width](const Layer& self, const TensorSpecs& inputs) {
    const TensorSpec& input = internal::float_input(self, inputs);
    if (input.sample_shape.empty() || input.sample_shape.back() != width) {
      internal::refuse_input(self, fmt::format("a last dimension of {}", width), input);
    }
    return inputs;
  };
  layer.flops = &internal::flop_per_element;
  layer.graphs = [width](std::size_t) { return layer_norm_graphs(width); };
  return make_graph_layer(std::move(layer));
}

}  // namespace millrace
