#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <utility>

#include "millrace/model/layers.h"
#include "millrace/model/layers/builtin_layer.h"

namespace millrace {
namespace {

struct ConvShape {
  int64_t in;
  int64_t out;  // of the whole layer
  int64_t kernel;
  int64_t padding;
  int64_t stride;
  bool bias;
  RowRange own;  // the output channels that this shard has

  int64_t channels() const { return own.end - own.begin; }
  bool is_shard() const { return channels() < out; }
  int64_t extent(int64_t size) const { return (size + 2 * padding - kernel) / stride + 1; }
};

// Appends stride, padding, dilation, transposed, output padding and groups.
GraphList with_geometry(GraphList arguments, const ConvShape& shape) {
  arguments.insert(arguments.end(),
                   {GraphList{shape.stride, shape.stride}, GraphList{shape.padding, shape.padding},
                    GraphList{1, 1}, false, GraphList{0, 0}, 1});
  return arguments;
}

LayerGraphs conv_graphs(const ConvShape& shape) {
  internal::LayerBuilder g(shape.bias ? 2 : 1);
  GraphValue y =
      g.forward("aten::convolution", with_geometry({g.input, g.weight(0), g.weight(1)}, shape));
  GraphValue dy = g.gradient;
  if (shape.is_shard()) {
    y = g.forward("millrace::all_gather", {y, 1});
    dy = g.backward("aten::contiguous",
                    {g.backward("aten::narrow", {dy, 1, shape.own.begin, shape.channels()})});
  }
  const auto differentiate = [&](const GraphBuilder& pass, GraphValue weight, GraphList wanted) {
    GraphList arguments = with_geometry({dy, g.input, weight, GraphList{shape.channels()}}, shape);
    arguments.emplace_back(std::move(wanted));
    return pass.call("aten::convolution_backward", std::move(arguments), 3);
  };
  GraphValue dx = differentiate(g.backward, g.weight(0), {true, false, false})[0];
  if (shape.is_shard()) {
    dx = g.backward("millrace::all_reduce", {dx});
  }
  // The gradient of the weight needs only the weight's shape.
  const GraphValues dw =
      differentiate(g.backward_weight, g.graphs.sums[0], {false, true, shape.bias});
  return g.finish(y, dx, {dw[1], dw[2]});
}

TensorSpec conv_output(const Layer& layer, const ConvShape& shape, const TensorSpec& input) {
  const std::vector<int64_t>& sizes = input.sample_shape;
  const int64_t least = std::max<int64_t>(1, shape.kernel - 2 * shape.padding);
  if (sizes.size() != 3 || sizes[0] != shape.in || sizes[1] < least || sizes[2] < least) {
    internal::refuse_input(
        layer,
        fmt::format("{} [{}, height, width] with height and width of at least {}",
                    dtype_name(input.dtype), shape.in, least),
        input);
  }
  return {{shape.out, shape.extent(sizes[1]), shape.extent(sizes[2])}, input.dtype};
}

LayerPtr conv_layer(std::string name, const ConvShape& shape) {
  LayerDefinition layer{.name = std::move(name), .kind = "conv2d", .joins_kept = true};
  const auto fan_in = static_cast<double>(shape.in * shape.kernel * shape.kernel);
  const double bound = 1.0 / std::sqrt(fan_in);
  const std::vector<RowRange> rows(shape.is_shard() ? 1 : 0, shape.own);
  layer.parameters.push_back(
      {"weight", {shape.channels(), shape.in, shape.kernel, shape.kernel}, bound, 0, {}, rows});
  if (shape.bias) {
    layer.parameters.push_back({"bias", {shape.channels()}, bound, 0, {}, rows});
  }
  layer.outputs = [shape](const Layer& self, const TensorSpecs& inputs) {
    return TensorSpecs{conv_output(self, shape, internal::float_input(self, inputs))};
  };
  layer.flops = [shape, fan_in](const TensorSpecs& inputs) {
    const std::vector<int64_t>& sizes = inputs[0].sample_shape;
    return 2 * static_cast<double>(shape.channels()) * fan_in *
           static_cast<double>(shape.extent(sizes.at(1)) * shape.extent(sizes.at(2)));
  };
  layer.graphs = [shape](std::size_t) { return conv_graphs(shape); };
  layer.splits_samples = true;
  layer.row_window = RowWindow{shape.kernel, shape.stride, shape.padding};
  layer.split = [shape, whole = layer.name](int part, int parts) {
    ConvShape shard = shape;
    shard.own = rows_of_part(shape.out, part, parts);
    return shape.out >= parts ? conv_layer(whole, shard) : nullptr;
  };
  return make_graph_layer(std::move(layer));
}

}  // namespace

LayerPtr conv2d(std::string name, int64_t in, int64_t out, int64_t kernel, int64_t padding,
                int64_t stride, bool bias) {
  if (in < 1 || out < 1 || kernel < 1 || padding < 0 || stride < 1) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("layer \"{}\" (conv2d): channels, kernel and stride must be at least "
                            "1 and padding at least 0, found channels {} to {}, kernel {}, "
                            "padding {}, stride {}",
                            name, in, out, kernel, padding, stride));
  }
  return conv_layer(std::move(name), {in, out, kernel, padding, stride, bias, {0, out}});
}

}  // namespace millrace
