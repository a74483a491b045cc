// Fusions for convolutional networks. The new operators take every dtype and layout, and are fast
// on channels-last float32.
#include <algorithm>
#include <map>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "millrace/model/ir/node_arguments.h"
#include "millrace/model/ir/use_def.h"
#include "millrace/model/ops/cpu/image_norm.h"
#include "millrace/model/passes/channels_last.h"
#include "millrace/model/passes/lowered_layer.h"

namespace millrace::internal {
namespace {

using kernels::NormActivationKind;

bool is_single_call(const GraphNode* node, const std::string& op) {
  return node != nullptr && node->op == op && node->outputs.size() == 1;
}

bool is_unscaled_add(const GraphNode* node) {
  return is_single_call(node, "aten::add.Tensor") && equals_integer(node->arguments[2], 1);
}

NormActivationKind norm_activation_of(const GraphNode* node) {
  static const std::map<std::string, NormActivationKind> kinds = {
      {"aten::relu", NormActivationKind::kRelu},
      {"aten::hardtanh", NormActivationKind::kHardtanh},
      {"aten::leaky_relu", NormActivationKind::kLeakyRelu},
      {"aten::hardswish", NormActivationKind::kHardswish},
      {"aten::silu", NormActivationKind::kSilu},
      {"aten::gelu", NormActivationKind::kGelu}};
  if (node == nullptr || !kinds.contains(node->op) || node->outputs.size() != 1 ||
      reads_of(*node).size() != 1) {
    return NormActivationKind::kNone;
  }
  const bool approximates = node->op == "aten::gelu" && node->arguments.back() != "none";
  return approximates ? NormActivationKind::kNone : kinds.at(node->op);
}

// Whether `node` is what autograd derives from the activation.
bool differentiates_activation(const GraphNode* node, const GraphNode& activation) {
  if (activation.op == "aten::relu") {
    return is_single_call(node, "aten::threshold_backward") &&
           equals_integer(node->arguments[2], 0);
  }
  return is_single_call(node, activation.op + "_backward") &&
         std::equal(activation.arguments.begin(), activation.arguments.end(),
                    node->arguments.begin() + 1);
}

// Whether the node reads only sizes, strides and dtype of that argument.
bool reads_only_shape(const GraphNode& node, std::size_t argument) {
  if (node.op == "aten::convolution_backward") {
    const auto* mask = node.arguments.back().as<GraphList>();
    return argument == 1 && mask != nullptr && mask->size() == 3 && equals_integer((*mask)[1], 0);
  }
  return argument == 1 && (node.op == "aten::max_pool2d_with_indices_backward" ||
                           node.op == "aten::avg_pool2d_backward" ||
                           node.op == "aten::_adaptive_avg_pool2d_backward");
}

// Rewrites one norm.
class ImageNormFusion {
 public:
  ImageNormFusion(LayerGraphs& layer, GraphNode& norm)
      : layer_(layer),
        norm_(norm),
        place_(&norm),
        index_(layer),
        kind_(norm.op == "aten::native_group_norm" ? ImageNormKind::kGroup
              : norm.op.starts_with("millrace::")  ? ImageNormKind::kBatch
                                                   : ImageNormKind::kRunning),
        output_(norm.outputs[0]),
        saved_(layer.new_value()) {}

  void run() {
    find_backward();
    find_residual();
    find_activation();
    const bool recomputes = should_recompute();
    GraphList again = arguments({{}, {}, {}, {}}, activation_);
    again.emplace_back(saved_);
    replace_backward();
    replace_forward();
    erase_emptied_nodes(layer_);
    if (recomputes) {
      recompute(layer_.input_gradient, again);
      recompute(layer_.weight_gradient, again);
    }
  }

 private:
  bool is_group() const { return kind_ == ImageNormKind::kGroup; }

  void find_backward() {
    const char* op = is_group()                       ? "aten::native_group_norm_backward"
                     : kind_ == ImageNormKind::kBatch ? "millrace::sync_batch_norm_backward"
                                                      : "aten::native_batch_norm_backward";
    for (const auto& [graph, node, argument] : index_.uses(norm_.outputs[1])) {
      if (node != nullptr && node->op == op && node->outputs.size() == 3 &&
          graph != &layer_.forward && node->arguments[1].value() == norm_.arguments[0].value()) {
        backward_ = node;
      }
    }
  }

  // The first reader of `output_`, if it is a node of the forward graph.
  GraphNode* next_forward_node() const {
    const std::vector<ValueUse>& uses = index_.uses(output_);
    return !uses.empty() && uses.front().graph == &layer_.forward ? uses.front().node : nullptr;
  }

  // Absorbs an addition that is the norm's only reader. The fused node takes its place.
  void find_residual() {
    GraphNode* add = next_forward_node();
    if (!is_unscaled_add(add) || !index_.has_one_use(output_)) {
      return;
    }
    const auto must_follow = [this](const GraphNode& node) {
      const GraphValues reads = reads_of(node);
      return is_image_norm(node) || std::ranges::find_first_of(reads, norm_.outputs) != reads.end();
    };
    const GraphValue first = add->arguments[0].value();
    const GraphValue second = add->arguments[1].value();
    if (first.defined() && second.defined() && std::none_of(&norm_ + 1, add, must_follow)) {
      residual_ = first == output_ ? second : first;
      place_ = add;
      output_ = add->outputs[0];
    }
  }

  void find_activation() {
    GraphNode* activation = next_forward_node();
    const NormActivationKind kind = norm_activation_of(activation);
    const bool is_relu = kind == NormActivationKind::kRelu;
    if (kind == NormActivationKind::kNone || (residual_.defined() && !is_relu)) {
      return;
    }
    GraphNode* derivative =
        find_derivative(*activation, is_relu ? activation->outputs[0] : output_);
    if (index_.uses(output_).size() == (is_relu || derivative == nullptr ? 1U : 2U)) {
      activation_ = activation;
      derivative_ = derivative;
      output_ = activation->outputs[0];
    }
  }

  // The activation's backward node, if the norm's is the first to read its result.
  GraphNode* find_derivative(const GraphNode& activation, GraphValue operand) {
    for (const auto& [graph, node, argument] : index_.uses(operand)) {
      if (backward_ != nullptr && differentiates_activation(node, activation) &&
          node->arguments[1].value() == operand && node->outputs[0].defined() &&
          node->outputs[0] == backward_->arguments[0].value() &&
          index_.uses(node->outputs[0]).front().node == backward_) {
        return node;
      }
    }
    return nullptr;
  }

  // Whether the backward pass should compute the output again instead of saving it. That gains
  // nothing for an output of the layer, which the next layer usually saves.
  bool should_recompute() {
    const NormActivationKind kind = norm_activation_of(activation_);
    return derivative_ != nullptr && !residual_.defined() && kind != NormActivationKind::kSilu &&
           kind != NormActivationKind::kGelu &&
           std::ranges::count(index_.uses(output_), nullptr, &ValueUse::node) == 0 &&
           std::ranges::count(layer_.weights, norm_.arguments[0].value()) == 0;
  }

  // Returns the arguments that ImageNorm reads. `tensors` are weight, bias and running statistics.
  GraphList arguments(GraphList tensors, const GraphNode* activation) const {
    const NormActivationKind kind = norm_activation_of(activation);
    const bool clamps = kind == NormActivationKind::kHardtanh;
    tensors.insert(tensors.begin(), norm_.arguments[0]);
    tensors.insert(
        tensors.end(),
        {static_cast<int>(kind_), is_group() ? norm_.arguments[6] : 1, norm_.arguments.back(),
         static_cast<int>(kind),
         clamps || kind == NormActivationKind::kLeakyRelu ? activation->arguments[1] : 0.0,
         clamps ? activation->arguments[2] : 0.0});
    return tensors;
  }

  void replace_backward() {
    if (backward_ == nullptr) {
      return;
    }
    const GraphList& given = backward_->arguments;
    const bool activates = derivative_ != nullptr;
    GraphList all = arguments(
        is_group() ? GraphList{given[4], {}, {}, {}} : GraphList{given[2], {}, given[3], given[4]},
        activates ? activation_ : nullptr);
    all.insert(all.end(),
               {saved_, activates ? derivative_->arguments[0] : given[0], norm_.outputs[1],
                norm_.outputs[2], activates && residual_.defined() ? output_ : GraphValue(),
                given.back()});
    backward_->op = "millrace::image_norm_backward";
    backward_->arguments = std::move(all);
    backward_->outputs.push_back(activates ? std::exchange(*derivative_, {}).outputs[0]
                                           : GraphValue());
  }

  void replace_forward() {
    const GraphList& given = norm_.arguments;
    GraphList tensors(given.begin() + 1,
                      given.begin() + (is_group() || norm_.op.ends_with("no_stats") ? 3 : 5));
    tensors.resize(4);
    GraphNode fused{"millrace::image_norm", arguments(std::move(tensors), activation_),
                    norm_.outputs};
    fused.arguments.insert(fused.arguments.end(),
                           {is_group() ? 0.0 : given[given.size() - 2], residual_});
    fused.outputs.resize(6);
    fused.outputs.front() = output_;
    fused.outputs.back() = saved_;
    norm_ = {};
    if (activation_ != nullptr) {
      *activation_ = {};
    }
    *place_ = std::move(fused);
  }

  void recompute(Graph& graph, const GraphList& again) {
    GraphValue copy;
    for (GraphNode& node : std::exchange(graph.nodes, {})) {
      for (std::size_t i = 0; i < node.arguments.size(); ++i) {
        if (node.arguments[i].value() != output_) {
          continue;
        }
        if (reads_only_shape(node, i)) {
          node.arguments[i] = again.front();
        } else {
          copy = copy.defined() ? copy
                                : GraphBuilder(layer_, graph)("millrace::image_norm_output", again);
          node.arguments[i] = copy;
        }
      }
      graph.nodes.push_back(std::move(node));
    }
  }

  LayerGraphs& layer_;
  GraphNode& norm_;
  GraphNode* place_;
  const UseDefIndex index_;
  ImageNormKind kind_;
  GraphValue output_;  // of the last node that is fused
  GraphValue saved_;
  GraphValue residual_;
  GraphNode* activation_ = nullptr;
  GraphNode* derivative_ = nullptr;  // of the activation
  GraphNode* backward_ = nullptr;
};

// The product and its only reader as one node.
std::optional<GraphNode> fused_image_product(const GraphNode& product, const GraphNode& reader,
                                             const Graph& graph, const UseDefIndex& index) {
  const GraphList& given = reader.arguments;
  GraphList arguments = product.arguments;
  if (reader.op == "aten::sum.dim_IntList" && given[1].as<GraphList>() != nullptr &&
      equals_integer(given[2], 1) && is_none(given[3])) {
    arguments.push_back(given[1]);
    return make_node("millrace::product_sum", std::move(arguments), reader.outputs);
  }
  if (is_unscaled_add(&reader) &&
      is_single_call(index.producer(given[1], &graph), "aten::expand")) {
    arguments.push_back(given[1]);
    return make_node("millrace::scale_shift", std::move(arguments), reader.outputs);
  }
  return std::nullopt;
}

}  // namespace

// Replaces each image norm, with its residual and activation, by the operators of
// ops/cpu/image_norm.h. The activation's operand is not saved, nor is its result if that is cheap
// to compute again. The norms keep their order, in which replicas exchange their sums.
void fuse_image_norms(LoweredLayer& layer) {
  std::vector<GraphNode>& nodes = layer.forward.nodes;
  for (auto norm = std::ranges::find_if(nodes, is_image_norm); norm != nodes.end();
       norm = std::ranges::find_if(nodes, is_image_norm)) {
    ImageNormFusion(layer, *norm).run();
  }
}

// Fuses the backward pass of scaling an image by channel, as squeeze-and-excitation does.
void fuse_image_products(LoweredLayer& layer) {
  const UseDefIndex index(layer);
  for (Graph* graph : {&layer.input_gradient, &layer.weight_gradient}) {
    for (GraphNode& node : graph->nodes) {
      if (!is_single_call(&node, "aten::mul.Tensor") || !index.has_one_use(node.outputs[0])) {
        continue;
      }
      const ValueUse& use = index.uses(node.outputs[0]).front();
      if (std::optional<GraphNode> fused = use.graph == graph && use.node != nullptr
                                               ? fused_image_product(node, *use.node, *graph, index)
                                               : std::nullopt) {
        *use.node = std::move(*fused);
        node = {};
      }
    }
  }
  erase_emptied_nodes(layer);
}

}  // namespace millrace::internal
