// Self-attention over projected queries, keys and values. The projections are linear layers
// of their own, so that a planner may cut between them and this layer knows no weights.
//
// Shapes: B samples, T positions, H heads, D elements a head.
#include <fmt/format.h>

#include <utility>

#include "millrace/model/layers.h"
#include "millrace/model/layers/builtin_layer.h"

namespace millrace {
namespace {

// [B, T, H, D] as [B, H, T, D], or back.
GraphValue swap_heads_and_positions(const GraphBuilder& op, GraphValue x) {
  return op("aten::transpose.int", {x, 1, 2});
}

LayerGraphs attention_graphs(int64_t width, int64_t heads, bool causal) {
  internal::LayerBuilder g;
  const GraphValue parts = g.forward(
      "aten::reshape", {g.input, GraphList{sizes_of(g.input, 0, 2), 3, heads, width / heads}});
  const auto part = [&](int index) {
    return swap_heads_and_positions(g.forward, g.forward("aten::select.int", {parts, 2, index}));
  };
  const GraphValues qkv = {part(0), part(1), part(2)};
  // The output, and the log-sum-exp of the scores.
  const GraphValues y = g.forward.call("aten::_scaled_dot_product_flash_attention_for_cpu",
                                       {qkv[0], qkv[1], qkv[2], 0.0, causal}, 2);
  const GraphValue output = g.forward("aten::reshape", {swap_heads_and_positions(g.forward, y[0]),
                                                        GraphList{sizes_of(g.input, 0, 2), width}});

  const GraphValue dy = swap_heads_and_positions(
      g.backward, g.backward("aten::view", {g.gradient, GraphList{sizes_of(g.gradient, 0, 2), heads,
                                                                  width / heads}}));
  GraphList gradients;
  for (const GraphValue gradient :
       g.backward.call("aten::_scaled_dot_product_flash_attention_for_cpu_backward",
                       {dy, qkv[0], qkv[1], qkv[2], y[0], y[1], 0.0, causal}, 3)) {
    gradients.emplace_back(swap_heads_and_positions(g.backward, gradient));
  }
  return g.finish(output,
                  g.backward("aten::reshape", {g.backward("aten::stack", {gradients, 2}),
                                               GraphList{sizes_of(g.gradient, 0, 2), 3 * width}}));
}

}  // namespace

LayerPtr attention(std::string name, int64_t width, int64_t heads, bool causal) {
  if (width < 1 || heads < 1 || width % heads != 0) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("layer \"{}\" (attention): the width must be a multiple of the "
                            "heads and both at least 1, found {} and {}",
                            name, width, heads));
  }
  LayerDefinition layer{.name = std::move(name), .kind = "attention"};
  layer.outputs = [width](const Layer& self, const TensorSpecs& inputs) {
    const TensorSpec& input = internal::float_input(self, inputs);
    if (input.sample_shape.size() != 2 || input.sample_shape[1] != 3 * width) {
      internal::refuse_input(self, fmt::format("[length, {}]", 3 * width), input,
                             "a linear layer before it makes queries, keys and values");
    }
    return TensorSpecs{TensorSpec{{input.sample_shape[0], width}, input.dtype}};
  };
  // Scores and the weighted sum of values are two products of T x T x D a head; all positions are
  // counted, those ahead too. The softmax is one an element.
  layer.flops = [width, heads](const TensorSpecs& inputs) {
    const auto length = static_cast<double>(inputs[0].sample_shape[0]);
    return 4 * length * length * static_cast<double>(width) +
           static_cast<double>(heads) * length * length;
  };
  layer.graphs = [width, heads, causal](std::size_t) {
    return attention_graphs(width, heads, causal);
  };
  return make_graph_layer(std::move(layer));
}

}  // namespace millrace
