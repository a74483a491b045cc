#include "millrace/model/passes/image_fusion.h"

#include <algorithm>
#include <map>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "millrace/model/ir/node_arguments.h"
#include "millrace/model/ops/cpu/image_norm.h"

namespace millrace::internal {
namespace {

using kernels::NormActivationKind;

GraphValue value_or_none(const GraphArgument& argument) {
  const auto* value = argument.as<GraphValue>();
  return value == nullptr ? GraphValue() : *value;
}

bool holds_node(const Graph& graph, const GraphNode* node) {
  return std::ranges::any_of(graph.nodes, [node](const GraphNode& own) { return &own == node; });
}

// A pass empties the nodes that it has replaced, so that pointers to the others stay valid.
void erase_emptied_nodes(LayerGraphs& layer) {
  for (Graph* graph : {&layer.forward, &layer.input_gradient, &layer.weight_gradient}) {
    std::erase_if(graph->nodes, [](const GraphNode& node) { return node.op.empty(); });
  }
}

// The nodes that read each value, in their order, with null for a graph that returns it.
using ValueReaders = std::map<GraphValue, std::vector<GraphNode*>>;

ValueReaders find_value_readers(LayerGraphs& layer) {
  ValueReaders readers;
  for (Graph* graph : {&layer.forward, &layer.input_gradient, &layer.weight_gradient}) {
    for (GraphNode& node : graph->nodes) {
      for (const GraphValue read : reads_of(node)) {
        readers[read].push_back(&node);
      }
    }
    for (const GraphValue output : graph->outputs) {
      readers[output].push_back(nullptr);
    }
  }
  for (const GraphValue update : layer.buffer_updates) {
    readers[update].push_back(nullptr);
  }
  readers.erase(GraphValue());
  return readers;
}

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
  const auto* last = node->arguments.back().as<c10::IValue>();
  const bool approximates = last != nullptr && last->isString() && last->toStringRef() != "none";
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
                    node->arguments.begin() + 1,
                    [](const GraphArgument& a, const GraphArgument& b) {
                      return to_string(a) == to_string(b);
                    });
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
        readers_(find_value_readers(layer)),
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
    for (GraphNode* node : readers_[norm_.outputs[1]]) {
      if (node != nullptr && node->op == op && node->outputs.size() == 3 &&
          !holds_node(layer_.forward, node) &&
          value_or_none(node->arguments[1]) == value_or_none(norm_.arguments[0])) {
        backward_ = node;
      }
    }
  }

  // The fused node takes the place of the addition.
  void find_residual() {
    const std::vector<GraphNode*>& readers = readers_[output_];
    GraphNode* add = readers.size() == 1 ? readers.front() : nullptr;
    if (!is_unscaled_add(add) || !holds_node(layer_.forward, add)) {
      return;
    }
    const auto must_follow = [this](const GraphNode& node) {
      const GraphValues reads = reads_of(node);
      return is_image_norm(node) || std::ranges::find_first_of(reads, norm_.outputs) != reads.end();
    };
    const GraphValue first = value_or_none(add->arguments[0]);
    const GraphValue second = value_or_none(add->arguments[1]);
    if (first.defined() && second.defined() && std::none_of(&norm_ + 1, add, must_follow)) {
      residual_ = first == output_ ? second : first;
      place_ = add;
      output_ = add->outputs[0];
    }
  }

  void find_activation() {
    const std::vector<GraphNode*>& readers = readers_[output_];
    GraphNode* activation = readers.empty() ? nullptr : readers.front();
    const NormActivationKind kind = norm_activation_of(activation);
    const bool is_relu = kind == NormActivationKind::kRelu;
    if (kind == NormActivationKind::kNone || !holds_node(layer_.forward, activation) ||
        (residual_.defined() && !is_relu)) {
      return;
    }
    GraphNode* derivative =
        find_derivative(*activation, is_relu ? activation->outputs[0] : output_);
    if (readers.size() == (is_relu || derivative == nullptr ? 1U : 2U)) {
      activation_ = activation;
      derivative_ = derivative;
      output_ = activation->outputs[0];
    }
  }

  // The activation's backward node, if the norm's is the first to read its result.
  GraphNode* find_derivative(const GraphNode& activation, GraphValue operand) {
    for (GraphNode* node : readers_[operand]) {
      if (backward_ != nullptr && differentiates_activation(node, activation) &&
          value_or_none(node->arguments[1]) == operand && node->outputs[0].defined() &&
          node->outputs[0] == value_or_none(backward_->arguments[0]) &&
          readers_[node->outputs[0]].front() == backward_) {
        return node;
      }
    }
    return nullptr;
  }

  // The next layer usually saves an output anyway.
  bool should_recompute() {
    const NormActivationKind kind = norm_activation_of(activation_);
    return derivative_ != nullptr && !residual_.defined() && kind != NormActivationKind::kSilu &&
           kind != NormActivationKind::kGelu &&
           std::ranges::count(readers_[output_], nullptr) == 0 &&
           std::ranges::count(layer_.weights, value_or_none(norm_.arguments[0])) == 0;
  }

  // Those of ImageNorm. `tensors` are weight, bias and running statistics.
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
        if (value_or_none(node.arguments[i]) != output_) {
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
  ValueReaders readers_;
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
                                             const Producers& producers) {
  const GraphList& given = reader.arguments;
  GraphList arguments = product.arguments;
  if (reader.op == "aten::sum.dim_IntList" && given[1].as<GraphList>() != nullptr &&
      equals_integer(given[2], 1) && is_none(given[3])) {
    arguments.push_back(given[1]);
    return make_node("millrace::product_sum", std::move(arguments), reader.outputs);
  }
  if (is_unscaled_add(&reader) && is_single_call(producers.of(given[1]), "aten::expand")) {
    arguments.push_back(given[1]);
    return make_node("millrace::scale_shift", std::move(arguments), reader.outputs);
  }
  return std::nullopt;
}

}  // namespace

bool is_image_norm(const GraphNode& node) {
  return node.op == "millrace::sync_batch_norm"
             ? node.outputs.size() == 5
             : node.outputs.size() == 3 &&
                   (node.op == "millrace::sync_batch_norm_no_stats" ||
                    node.op == "aten::_native_batch_norm_legit_no_training" ||
                    node.op == "aten::native_group_norm");
}

void fuse_image_norms(LayerGraphs& layer) {
  std::vector<GraphNode>& nodes = layer.forward.nodes;
  for (auto norm = std::ranges::find_if(nodes, is_image_norm); norm != nodes.end();
       norm = std::ranges::find_if(nodes, is_image_norm)) {
    ImageNormFusion(layer, *norm).run();
  }
}

void fuse_image_products(LayerGraphs& layer) {
  ValueReaders readers = find_value_readers(layer);
  for (Graph* graph : {&layer.input_gradient, &layer.weight_gradient}) {
    const Producers producers({graph});
    for (GraphNode& node : graph->nodes) {
      if (!is_single_call(&node, "aten::mul.Tensor") || readers[node.outputs[0]].size() != 1) {
        continue;
      }
      GraphNode* reader = readers[node.outputs[0]].front();
      if (std::optional<GraphNode> fused = holds_node(*graph, reader)
                                               ? fused_image_product(node, *reader, producers)
                                               : std::nullopt) {
        *reader = std::move(*fused);
        node = {};
      }
    }
  }
  erase_emptied_nodes(layer);
}

}  // namespace millrace::internal
