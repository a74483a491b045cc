// Layers that add, remove or hide the time dimension of a spiking network.
#include <fmt/format.h>

#include <utility>

#include "millrace/methods/spiking/torch/spiking_layers.h"
#include "millrace/model/layers/builtin_layer.h"

namespace millrace {
namespace {

TensorSpec with_time_steps(TensorSpec spec, int64_t steps) {
  spec.sample_shape.insert(spec.sample_shape.begin(), steps);
  return spec;
}

TensorSpec one_time_step(TensorSpec spec) {
  spec.sample_shape.erase(spec.sample_shape.begin());
  return spec;
}

const TensorSpec& time_series_input(const Layer& layer, const TensorSpecs& inputs) {
  const TensorSpec& input = internal::float_input(layer, inputs);
  if (input.sample_shape.empty()) {
    internal::refuse_input(layer, "[time steps, ...]", input);
  }
  return input;
}

GraphValue repeated_over_time(const GraphBuilder& pass, GraphValue value,
                              const GraphArgument& steps) {
  const GraphValue once = pass("aten::unsqueeze", {value, 1});
  const GraphValue all =
      pass("aten::expand", {once, GraphList{size_of(value, 0), steps, sizes_of(value, 1)}});
  return pass("aten::contiguous", {all});
}

LayerGraphs repeat_over_time_graphs(int64_t steps) {
  internal::LayerBuilder g;
  const GraphValue y = repeated_over_time(g.forward, g.input, steps);
  return g.finish(y, g.backward("aten::sum.dim_IntList", {g.gradient, GraphList{1}}));
}

LayerGraphs mean_over_time_graphs(std::size_t /*num_inputs*/) {
  internal::LayerBuilder g;
  const GraphValue shape = g.input_shape();
  const GraphValue y = g.forward("aten::mean.dim", {g.input, GraphList{1}});
  const GraphValue share = g.backward("aten::div.Scalar", {g.gradient, size_of(shape, 1)});
  return g.finish(y, repeated_over_time(g.backward, share, size_of(shape, 1)));
}

// Lets a graph from [B T, ...] to [B T, ...] take and return [B, T, ...]. `argument` is the value
// that it takes, and is replaced.
void fold_time_into_batch(LayerGraphs& layer, Graph& graph, GraphValue& argument) {
  const GraphValue folded = std::exchange(argument, layer.new_value());
  graph.nodes.insert(
      graph.nodes.begin(),
      make_node("aten::reshape",
                {argument, GraphList{product_of(argument, 0, 2), sizes_of(argument, 2)}},
                {folded}));
  const GraphValue result = graph.outputs.front();
  const GraphBuilder pass(layer, graph);
  graph.outputs.front() =
      pass("aten::reshape", {result, GraphList{sizes_of(argument, 0, 2), sizes_of(result, 1)}});
}

}  // namespace

LayerPtr repeat_over_time(std::string name, int64_t steps) {
  if (steps < 1) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("layer \"{}\" (repeat_over_time): steps must be at least 1, found {}",
                            name, steps));
  }
  LayerDefinition layer{.name = std::move(name), .kind = "repeat_over_time"};
  layer.outputs = [steps](const Layer& self, const TensorSpecs& inputs) {
    return TensorSpecs{with_time_steps(internal::float_input(self, inputs), steps)};
  };
  layer.graphs = [steps](std::size_t) { return repeat_over_time_graphs(steps); };
  return make_graph_layer(std::move(layer));
}

LayerPtr mean_over_time(std::string name) {
  LayerDefinition layer{.name = std::move(name), .kind = "mean_over_time"};
  layer.outputs = [](const Layer& self, const TensorSpecs& inputs) {
    return TensorSpecs{one_time_step(time_series_input(self, inputs))};
  };
  layer.graphs = &mean_over_time_graphs;
  layer.flops = &internal::flop_per_element;
  return make_graph_layer(std::move(layer));
}

LayerPtr each_time_step(const LayerPtr& layer) {
  const auto* inner = dynamic_cast<const GraphLayer*>(layer.get());
  MILLRACE_CHECK(inner != nullptr && inner->definition().num_inputs == 1 && !inner->mixes_samples(),
                 "this layer cannot be applied to each time step");
  LayerDefinition outer = inner->definition();
  outer.splits_samples = false;
  outer.outputs = [outputs = outer.outputs](const Layer& self, const TensorSpecs& inputs) {
    const TensorSpec& input = time_series_input(self, inputs);
    const TensorSpecs step = outputs(self, TensorSpecs{one_time_step(input)});
    return TensorSpecs{with_time_steps(step.front(), input.sample_shape.front())};
  };
  outer.graphs = [make = outer.graphs](std::size_t num_inputs) {
    LayerGraphs graphs = make(num_inputs);
    fold_time_into_batch(graphs, graphs.forward, graphs.inputs.front());
    fold_time_into_batch(graphs, graphs.input_gradient, graphs.gradients.front());
    return graphs;
  };
  if (outer.flops) {
    outer.flops = [flops = outer.flops](const TensorSpecs& inputs) {
      return static_cast<double>(inputs[0].sample_shape.at(0)) *
             flops(TensorSpecs{one_time_step(inputs[0])});
    };
  }
  if (outer.split) {
    outer.split = [whole = outer.split](int part, int parts) -> LayerPtr {
      const LayerPtr shard = whole(part, parts);
      return shard == nullptr ? nullptr : each_time_step(shard);
    };
  }
  return make_graph_layer(std::move(outer));
}

}  // namespace millrace
