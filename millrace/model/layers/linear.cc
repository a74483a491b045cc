#include <fmt/format.h>

#include <cmath>
#include <utility>

#include "millrace/model/layers.h"
#include "millrace/model/layers/builtin_layer.h"

namespace millrace {
namespace {

struct LinearShape {
  int64_t in;
  int64_t out;  // of the whole layer
  bool bias;
  RowRange own;  // the rows of the weight that this shard has

  int64_t rows() const { return own.end - own.begin; }
  bool is_shard() const { return rows() < out; }
};

// The leading dimensions are flattened into the rows of a matrix.
LayerGraphs linear_graphs(const LinearShape& shape) {
  internal::LayerBuilder g(shape.bias ? 2 : 1);
  const GraphValue x =
      g.forward("aten::reshape", {g.input, GraphList{product_of(g.input, 0, -1), shape.in}});
  const GraphValue transposed = g.forward("aten::t", {g.weight(0)});
  GraphValue y = shape.bias ? g.forward("aten::addmm", {g.weight(1), x, transposed})
                            : g.forward("aten::mm", {x, transposed});
  if (shape.is_shard()) {
    y = g.forward("millrace::all_gather", {y, 1});
  }
  y = g.forward("aten::view", {y, GraphList{sizes_of(g.input, 0, -1), shape.out}});

  GraphValue dy = g.backward("aten::reshape",
                             {g.gradient, GraphList{product_of(g.gradient, 0, -1), shape.out}});
  if (shape.is_shard()) {
    dy = g.backward("aten::narrow", {dy, 1, shape.own.begin, shape.rows()});
  }
  GraphValue dx = g.backward("aten::mm", {dy, g.weight(0)});
  if (shape.is_shard()) {
    dx = g.backward("millrace::all_reduce", {dx});
  }
  dx = g.backward("aten::view", {dx, GraphList{sizes_of(g.gradient, 0, -1), shape.in}});

  GraphValues dw = {g.backward_weight("aten::mm", {g.backward_weight("aten::t", {dy}), x})};
  if (shape.bias) {
    dw.push_back(g.backward_weight("aten::sum.dim_IntList", {dy, GraphList{0}}));
  }
  return g.finish(y, dx, std::move(dw));
}

TensorSpec linear_output(const Layer& layer, const LinearShape& shape, const TensorSpec& input) {
  if (input.sample_shape.empty() || input.sample_shape.back() != shape.in) {
    internal::refuse_input(layer, to_string(TensorSpec{{shape.in}, input.dtype}), input,
                           input.sample_shape.size() > 1 && input.sample_elements() == shape.in
                               ? "put a flatten layer before it"
                               : "");
  }
  TensorSpec output = input;
  output.sample_shape.back() = shape.out;
  return output;
}

// Without an `owner` the weight is the layer's own.
LayerPtr linear_layer(std::string name, std::string owner, const LinearShape& shape) {
  if (shape.in < 1 || shape.out < 1) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("layer \"{}\" (linear): inputs and outputs must be at least 1, found "
                            "{} and {}",
                            name, shape.in, shape.out));
  }
  LayerDefinition layer{.name = std::move(name), .kind = "linear", .joins_kept = true};
  const double bound = 1.0 / std::sqrt(static_cast<double>(shape.in));
  const std::vector<RowRange> rows(shape.is_shard() ? 1 : 0, shape.own);
  if (owner.empty()) {
    layer.parameters.push_back({"weight", {shape.rows(), shape.in}, bound, 0, {}, rows});
    layer.split = [shape, whole = layer.name](int part, int parts) {
      LinearShape shard = shape;
      shard.own = rows_of_part(shape.out, part, parts);
      return shape.out >= parts ? linear_layer(whole, "", shard) : nullptr;
    };
  } else {
    layer.borrowed.push_back({std::move(owner), "weight", {shape.out, shape.in}});
  }
  if (shape.bias) {
    layer.parameters.push_back({"bias", {shape.rows()}, bound, 0, {}, rows});
  }
  layer.outputs = [shape](const Layer& self, const TensorSpecs& inputs) {
    return TensorSpecs{linear_output(self, shape, internal::float_input(self, inputs))};
  };
  layer.flops = [shape](const TensorSpecs& inputs) {
    return 2 * static_cast<double>(shape.rows()) * internal::flop_per_element(inputs);
  };
  layer.splits_samples = true;
  layer.graphs = [shape](std::size_t) { return linear_graphs(shape); };
  return make_graph_layer(std::move(layer));
}

}  // namespace

LayerPtr linear(std::string name, int64_t in, int64_t out, bool bias) {
  return linear_layer(std::move(name), "", {in, out, bias, {0, out}});
}

LayerPtr tied_linear(std::string name, std::string owner, int64_t in, int64_t out) {
  return linear_layer(std::move(name), std::move(owner), {in, out, /*bias=*/false, {0, out}});
}

}  // namespace millrace
