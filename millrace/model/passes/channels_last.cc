#include "millrace/model/passes/channels_last.h"

#include <algorithm>
#include <array>
#include <map>
#include <string_view>
#include <utility>

#include "millrace/model/ir/node_arguments.h"
#include "millrace/model/passes/lowered_layer.h"

namespace millrace::internal {
namespace {

bool reads_strides(const GraphNode& node) {
  // These operators read strides, or were traced on operands that PyTorch had made contiguous.
  static constexpr std::array<std::string_view, 10> kPrefixes = {
      "aten::as_strided",  "aten::view",   "aten::_unsafe_view", "aten::_reshape_alias",
      "aten::resize",      "aten::_cdist", "aten::_pdist",       "aten::_embedding_bag",
      "aten::_grouped_mm", "aten::mkldnn"};
  const auto matches = [&node](std::string_view prefix) { return node.op.starts_with(prefix); };
  return !(matches("aten::") || matches("millrace::")) || std::ranges::any_of(kPrefixes, matches);
}

bool is_image_pointwise(const std::string& op) {
  return op.starts_with("aten::hard") || op == "aten::leaky_relu" ||
         (op != "aten::_to_copy" && is_elementwise(op));
}

bool passes_layout_on(const std::string& op) {
  return op == "millrace::autocast" || op == "aten::cat" || op == "aten::unsqueeze" ||
         op == "aten::_unsafe_index.Tensor" || op.starts_with("aten::upsample") ||
         op.find("pool2d") != std::string::npos || op.find("pad") != std::string::npos ||
         is_image_pointwise(op);
}

class ChannelsLastPass {
 public:
  ChannelsLastPass(LayerGraphs& layer, bool for_device) : layer_(layer), for_device_(for_device) {}

  // Returns the values that are expected to be channels-last. A wrong guess only costs a copy.
  ValueSet run() {
    for (GraphNode& node : std::exchange(layer_.forward.nodes, {})) {
      visit(node);
      layer_.forward.nodes.push_back(std::move(node));
    }
    for (Graph* graph : {&layer_.input_gradient, &layer_.weight_gradient}) {
      for (GraphNode& node : std::exchange(graph->nodes, {})) {
        // Fusion knows a ReLU's backward node by the ReLU's own result.
        if (node.op != "aten::threshold_backward") {
          read_converted(node.arguments);
        }
        if (differentiates_pooling(node)) {  // libtorch's kernel goes by the gradient's strides
          node.arguments[0] =
              GraphBuilder(layer_, *graph)("millrace::channels_last", {node.arguments[0]});
        }
        graph->nodes.push_back(std::move(node));
      }
    }
    return images_;
  }

 private:
  void visit(GraphNode& node) {
    const auto* first = node.arguments.empty() ? nullptr : node.arguments[0].as<GraphValue>();
    // Instance norm is traced as batch norm of a reshaped image, which is best left contiguous.
    const bool is_norm = first != nullptr && (node.op == "aten::native_group_norm" ||
                                              (is_image_norm(node) && !reshaped_.contains(*first)));
    const bool converts =
        is_norm ? !for_device_ : first != nullptr && node.op == "aten::convolution";
    if (converts) {
      convert(*first);
      settled_.insert(node.outputs.begin(), node.outputs.end());
    }
    read_converted(node.arguments);
    const auto is_image = [this](GraphValue value) { return images_.contains(value); };
    if (converts ||
        (std::ranges::any_of(reads_of(node), is_image) && (is_norm || passes_layout_on(node.op)))) {
      images_.insert(node.outputs.begin(), node.outputs.end());
      if (node.op == "aten::clone") {  // no operator writes to a shared tensor
        node = make_node("aten::alias", {node.arguments[0]}, node.outputs);
      } else if (first != nullptr && settled_.contains(*first) && reads_of(node).size() == 1 &&
                 is_image_pointwise(node.op)) {
        settled_.insert(node.outputs.begin(), node.outputs.end());
      }
    } else if (is_reshape(node.op)) {
      reshaped_.insert(node.outputs.begin(), node.outputs.end());
    }
  }

  bool differentiates_pooling(const GraphNode& node) const {
    const bool matches = node.op == "aten::max_pool2d_with_indices_backward" ||
                         node.op == "aten::avg_pool2d_backward";
    return matches && node.arguments[1].value().defined() && images_.contains(value_at(node, 1));
  }

  void convert(GraphValue value) {
    // A backward pass may get another version of a weight.
    if (!settled_.contains(value) && !converted_.contains(value) &&
        std::ranges::count(layer_.weights, value) == 0) {
      converted_[value] = GraphBuilder(layer_, layer_.forward)("millrace::channels_last", {value});
      images_.insert(converted_[value]);
    }
  }

  // Replaces values by their channels-last copies, so that the originals are not saved too.
  void read_converted(GraphList& arguments) const {
    replace_values(arguments, [this](GraphValue value) {
      return converted_.contains(value) ? converted_.at(value) : value;
    });
  }

  LayerGraphs& layer_;
  bool for_device_;
  ValueSet images_;
  ValueSet settled_;  // need no conversion
  ValueSet reshaped_;
  std::map<GraphValue, GraphValue> converted_;
};

}  // namespace

bool depends_on_strides(const LayerGraphs& layer, bool for_device) {
  const auto depends = [for_device](const GraphNode& node) {
    return reads_strides(node) || (!for_device && node.op == "millrace::autocast");
  };
  return std::ranges::any_of(layer.forward.nodes, depends) ||
         std::ranges::any_of(layer.input_gradient.nodes, depends) ||
         std::ranges::any_of(layer.weight_gradient.nodes, depends);
}

bool is_image_norm(const GraphNode& node) {
  return node.op == "millrace::sync_batch_norm"
             ? node.outputs.size() == 5
             : node.outputs.size() == 3 &&
                   (node.op == "millrace::sync_batch_norm_no_stats" ||
                    node.op == "aten::_native_batch_norm_legit_no_training" ||
                    node.op == "aten::native_group_norm");
}

// Marks a layer that must keep the layouts with which it was traced.
void keep_traced_strides(LoweredLayer& layer) {
  layer.depends_on_strides = depends_on_strides(layer, layer.target == Target::kDevice);
}

// Converts the inputs of convolutions to channels-last, and on the CPU also those of norms.
void use_channels_last(LoweredLayer& layer) {
  const ValueSet images = ChannelsLastPass(layer, layer.target == Target::kDevice).run();
  layer.has_channels_last = !images.empty();
  for (std::size_t i = 0; i < layer.gradients.size(); ++i) {
    if (images.contains(layer.forward.outputs.at(i))) {
      layer.image_gradients.insert(layer.gradients[i]);
    }
  }
}

// Makes the operands of libtorch's group norm contiguous. It takes only some layouts, and needs the
// same for input and gradient.
void guard_group_norms(LoweredLayer& layer) {
  for (Graph* graph : layer.graphs()) {
    for (GraphNode& node : std::exchange(graph->nodes, {})) {
      const std::size_t images = node.op == "aten::native_group_norm"            ? 1
                                 : node.op == "aten::native_group_norm_backward" ? 2
                                                                                 : 0;
      for (std::size_t i = 0; i < images; ++i) {
        node.arguments[i] = GraphBuilder(layer, *graph)("aten::contiguous", {node.arguments[i]});
      }
      graph->nodes.push_back(std::move(node));
    }
  }
}

}  // namespace millrace::internal
