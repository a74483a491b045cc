#include "millrace/model/transforms/channel_shard.h"

#include <algorithm>
#include <memory>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "millrace/model/ir/node_arguments.h"
#include "millrace/model/ir/use_def.h"
#include "millrace/model/passes/packed_rows.h"

namespace millrace::internal {
namespace {

// The places of a product's arguments, and the dimensions that hold its output channels.
struct ChannelProduct {
  std::size_t weight = 0;
  std::optional<std::size_t> bias;
  int64_t weight_dim = 0;
  int64_t output_dim = 0;
};

// Whether the convolution is neither transposed nor grouped. `transposed` is that argument's place.
bool is_dense_convolution(const GraphNode& node, std::size_t transposed) {
  return equals_integer(node.arguments.at(transposed), 0) &&
         equals_integer(node.arguments.at(transposed + 2), 1);
}

bool is_dense_convolution_backward(const GraphNode& node) {
  return node.op == "aten::convolution_backward" && node.outputs.size() == 3 &&
         is_dense_convolution(node, 7);
}

std::optional<ChannelProduct> as_channel_product(const GraphNode& node) {
  if (node.op == "aten::mm") {
    return ChannelProduct{1, std::nullopt, 1, 1};
  }
  if (node.op == "aten::addmm") {
    return ChannelProduct{2, std::size_t{0}, 1, 1};
  }
  if (node.op == "aten::embedding") {
    return ChannelProduct{0, std::nullopt, 1, -1};
  }
  if (node.op != "aten::convolution" || !is_dense_convolution(node, 6)) {
    return std::nullopt;
  }
  ChannelProduct product{1, std::nullopt, 0, 1};
  if (!values_in(node.arguments[2]).empty()) {
    product.bias = 2;
  }
  return product;
}

// The values of a layer's graphs that are one of its own parameters, or a matrix's transpose.
class ParameterViews {
 public:
  struct View {
    std::size_t parameter = 0;
    bool is_transposed = false;
    // Turns a dimension of the parameter into the view's, and back.
    int64_t turn(int64_t dim) const { return is_transposed ? 1 - dim : dim; }
  };

  ParameterViews(const LayerGraphs& graphs, const std::vector<ParameterSpec>& parameters) {
    for (std::size_t p = 0; p < parameters.size(); ++p) {
      views_[graphs.weights.at(p)] = {p, false};
      views_[graphs.sums.at(p)] = {p, false};
    }
    for (const Graph* graph : {&graphs.forward, &graphs.input_gradient, &graphs.weight_gradient}) {
      for (const GraphNode& node : graph->nodes) {
        const View* view = node.op == "aten::t" ? find(node.arguments.at(0)) : nullptr;
        if (view != nullptr && parameters[view->parameter].shape.size() == 2 &&
            node.outputs.size() == 1) {
          views_[node.outputs[0]] = {view->parameter, !view->is_transposed};
        }
      }
    }
    views_.erase(GraphValue());
  }

  const View* find(const GraphArgument& argument) const {
    const auto found = views_.find(argument.value());
    return found == views_.end() ? nullptr : &found->second;
  }

 private:
  std::map<GraphValue, View> views_;
};

// This rank's range along one dimension of a value.
struct ChannelRange {
  int64_t dim = -1;  // -1: the value is whole
  RowRange own{};
  int64_t size() const { return own.end - own.begin; }
};

class ChannelRewriter {
 public:
  // `ranges` has one entry per parameter.
  ChannelRewriter(const LayerDefinition& layer, std::vector<ChannelRange> ranges)
      : graphs_(on_all_rows(layer.graphs(layer.num_inputs))),
        views_(graphs_, layer.parameters),
        ranges_(std::move(ranges)) {}

  LayerGraphs run() {
    rewrite(graphs_.forward);
    for (GraphValue& update : graphs_.buffer_updates) {
      update = whole(update);
    }
    rewrite(graphs_.input_gradient);
    rewrite(graphs_.weight_gradient);
    LayerGraphs of_whole;  // a copy, because compute_part() adds nodes
    of_whole.weight_gradient = graphs_.weight_gradient;
    const UseDefIndex index(of_whole);
    const GraphValues& gradients = of_whole.weight_gradient.outputs;
    for (std::size_t p = 0; p < std::min(ranges_.size(), gradients.size()); ++p) {
      if (ranges_[p].dim >= 0 && gradients[p].defined()) {
        graphs_.weight_gradient.outputs[p] = compute_part(gradients[p], ranges_[p], index);
      }
    }
    prune_layer(graphs_);
    return std::move(graphs_);
  }

 private:
  ChannelRange range_of(const GraphArgument& argument) const {
    const ParameterViews::View* view = views_.find(argument);
    if (view == nullptr || ranges_[view->parameter].dim < 0) {
      return {};
    }
    return {view->turn(ranges_[view->parameter].dim), ranges_[view->parameter].own};
  }

  GraphValue emit(const std::string& op, GraphList arguments) {
    return GraphBuilder(graphs_, *graph_)(op, std::move(arguments));
  }

  GraphValue narrow(const GraphArgument& tensor, int64_t dim, const ChannelRange& range) {
    return emit("aten::narrow", {tensor, dim, range.own.begin, range.size()});
  }

  GraphValue whole(GraphValue value) {
    const int64_t dim = range_of(value).dim;
    return dim < 0 ? value : emit("millrace::all_gather", {value, dim});
  }

  void make_arguments_whole(GraphNode& node, const std::vector<std::size_t>& except) {
    for (std::size_t a = 0; a < node.arguments.size(); ++a) {
      if (std::ranges::count(except, a) == 0) {
        replace_values(
            node.arguments[a], [this](GraphValue value) { return whole(value); },
            /*with_sizes=*/true);
      }
    }
  }

  void rewrite(Graph& graph) {
    graph_ = &graph;
    for (GraphNode& node : std::exchange(graph.nodes, {})) {
      if (!node.outputs.empty() && (add_product(node) || add_input_gradient(node))) {
        continue;
      }
      const bool is_view = !node.outputs.empty() && views_.find(node.outputs[0]) != nullptr;
      if (!is_view && node.op != "millrace::checked_indices") {  // which only counts the rows
        make_arguments_whole(node, {});
      }
      graph.nodes.push_back(std::move(node));
    }
    for (GraphValue& output : graph.outputs) {
      output = whole(output);
    }
  }

  bool add_product(GraphNode node) {
    const std::optional<ChannelProduct> product = as_channel_product(node);
    if (!product || range_of(node.arguments[product->weight]).dim != product->weight_dim ||
        (product->bias && range_of(node.arguments[*product->bias]).dim != 0)) {
      return false;
    }
    make_arguments_whole(node, {product->weight, product->bias.value_or(product->weight)});
    const GraphValue shard = emit(node.op, node.arguments);
    graph_->nodes.push_back(
        make_node("millrace::all_gather", {shard, product->output_dim}, node.outputs));
    return true;
  }

  // Rewrites a product that sums over the sharded dimension. Returns false for any other node.
  bool add_input_gradient(GraphNode node) {
    const bool convolves = is_dense_convolution_backward(node) && !node.outputs[1].defined() &&
                           !node.outputs[2].defined();
    const std::size_t weight = convolves ? 2 : 1;
    if ((!convolves && node.op != "aten::mm") || range_of(node.arguments[weight]).dim != 0) {
      return false;
    }
    const ChannelRange range = range_of(node.arguments[weight]);
    make_arguments_whole(node, {weight});
    const GraphValue partial =
        convolves ? convolve_back(node.arguments, range).front()
                  : emit(node.op, {narrow(node.arguments[0], 1, range), node.arguments[1]});
    graph_->nodes.push_back(make_node("millrace::all_reduce", {partial}, {node.outputs[0]}));
    return true;
  }

  // `arguments` have the whole gradient and this rank's weight.
  GraphValues convolve_back(GraphList arguments, const ChannelRange& range) {
    arguments[0] = emit("aten::contiguous", {narrow(arguments[0], 1, range)});
    arguments[3] = GraphList{range.size()};
    return GraphBuilder(graphs_, *graph_)
        .call("aten::convolution_backward", std::move(arguments), 3);
  }

  // Returns a range of a value of the weight-gradient graph. Products compute only that range.
  GraphValue compute_part(const GraphArgument& value, const ChannelRange& range,
                          const UseDefIndex& index) {
    const GraphNode* node = index.producer(value);
    if (node == nullptr) {
      return narrow(value, range.dim, range);
    }
    GraphList arguments = node->arguments;
    if (node->op == "aten::t") {
      // Counted from the end, so that it is right for a vector too.
      const int64_t dim = range.dim == 0 ? -1 : 0;
      arguments[0] = compute_part(arguments[0], {dim, range.own}, index);
    } else if (node->op == "aten::mm") {
      GraphArgument& factor = arguments[range.dim == 0 ? 0 : 1];
      factor = narrow(factor, range.dim, range);
    } else if (node->op == "aten::embedding_dense_backward" && range.dim != 0) {
      arguments[0] = narrow(arguments[0], -1, range);
    } else if (range.dim == 0 && is_dense_convolution_backward(*node) &&
               !node->outputs[0].defined()) {
      GraphValues& results = convolutions_[node];
      if (results.empty()) {
        arguments[2] = narrow(arguments[2], 0, range);
        results = convolve_back(arguments, range);
      }
      return results[*value.as<GraphValue>() == node->outputs[1] ? 1 : 2];
    } else {
      return narrow(value, range.dim, range);
    }
    return emit(node->op, std::move(arguments));
  }

  LayerGraphs graphs_;
  ParameterViews views_;
  std::vector<ChannelRange> ranges_;
  Graph* graph_ = nullptr;                                // that is being written
  std::map<const GraphNode*, GraphValues> convolutions_;  // their gradients of weight and bias
};

}  // namespace

ChannelWeights find_channel_weights(const LayerDefinition& layer) {
  const LayerGraphs graphs = layer.graphs(layer.num_inputs);
  const ParameterViews views(graphs, layer.parameters);
  ChannelWeights found;
  for (const GraphNode& node : graphs.forward.nodes) {
    const std::optional<ChannelProduct> product = as_channel_product(node);
    const auto* weight = product ? views.find(node.arguments[product->weight]) : nullptr;
    if (weight == nullptr || found.dims.contains(weight->parameter) ||
        layer.parameters[weight->parameter].shape.size() < 2) {
      continue;
    }
    const int64_t dim = weight->turn(product->weight_dim);
    const int64_t width = layer.parameters[weight->parameter].shape[dim];
    if (width < 2 || layer.parameters[weight->parameter].elements() == 0) {
      continue;
    }
    if (product->bias) {
      const auto* bias = views.find(node.arguments[*product->bias]);
      if (bias == nullptr ||
          layer.parameters[bias->parameter].shape != std::vector<int64_t>{width}) {
        continue;
      }
      found.dims[bias->parameter] = 0;
    }
    found.dims[weight->parameter] = dim;
    found.least_width = found.total_width == 0 ? width : std::min(found.least_width, width);
    found.total_width += width;
  }
  return found;
}

LayerPtr channel_shard(LayerDefinition layer, const ChannelWeights& weights, int part, int parts) {
  std::vector<ChannelRange> ranges(layer.parameters.size());
  for (const auto& [index, dim] : weights.dims) {
    ParameterSpec& parameter = layer.parameters.at(index);
    const int64_t width = parameter.shape[dim];
    const ChannelRange range{dim, rows_of_part(width, part, parts)};
    parameter.shape[dim] = range.size();
    if (dim == 0) {
      parameter.rows.push_back(range.own);
    } else {
      parameter.in_whole = {range.own.begin, range.size(), width, parameter.shape[0]};
    }
    ranges[index] = range;
  }
  layer.graphs = fixed_graphs(ChannelRewriter(layer, std::move(ranges)).run());
  return make_graph_layer(std::move(layer));
}

}  // namespace millrace::internal
