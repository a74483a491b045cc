#include "millrace/model/transforms/autocast.h"

#include <ATen/autocast_mode.h>

#include <algorithm>
#include <cmath>
#include <map>
#include <optional>
#include <set>
#include <string>
#include <string_view>
#include <utility>

#include "millrace/model/ir/node_arguments.h"
#include "millrace/model/ir/operator_table.h"
#include "millrace/model/ops/attention.h"
#include "millrace/model/passes/packed_rows.h"
#include "millrace/model/weight_casts.h"

namespace millrace::internal {
namespace {

// Graphs do not know their values' dtypes, so this leaves integers, booleans and float64 alone.
Tensors autocast_kernel(const KernelCall& call) {
  const at::Tensor& tensor = call.tensor(0);
  const bool casts =
      tensor.defined() && tensor.is_floating_point() && tensor.scalar_type() != at::kDouble;
  return {casts ? cast_once(tensor, call.arguments[1].toScalarType()) : tensor};
}

const InternalOperator kAutocastOperator("millrace::autocast(Tensor self, int dtype) -> Tensor",
                                         &autocast_kernel);

enum class CastPolicy {
  kLow,
  kFloat32,
  kAsGiven,    // PyTorch's type promotion decides
  kLikeValue,  // the first argument is the gradient of the second
};

// The operator's name without namespace and overload.
std::string base_name(const std::string& op) {
  const std::size_t begin = op.find("::") + 2;
  return op.substr(begin, op.find('.') - begin);
}

// Whether it is a constant that float16 cannot hold, such as the lowest float32 in a mask.
bool exceeds_float16(const GraphArgument& argument) {
  constexpr double kLargestFloat16 = 65504;
  const auto* constant = argument.as<c10::IValue>();
  return constant != nullptr && (constant->isDouble() || constant->isInt()) &&
         std::abs(constant->toScalar().toDouble()) > kLargestFloat16;
}

bool is_view_operator(const std::string& op) {
  const GraphOperator found = find_graph_operator(op);
  const std::vector<c10::Argument>& results = found.schema().returns();
  const c10::AliasInfo* alias = results.empty() ? nullptr : results.front().alias_info();
  return alias != nullptr && !alias->isWrite();
}

// PyTorch's lists name forward operators. Whatever no list names keeps float32, as it was traced.
CastPolicy cast_policy(const GraphNode& node, bool allows_autocast) {
#define MILLRACE_OPERATOR_NAME(name, ...) #name,
  static const std::set<std::string> low = {
      AT_FORALL_LOWER_PRECISION_FP(MILLRACE_OPERATOR_NAME) "convolution_backward", "attention",
      "attention_backward"};
  static const std::set<std::string> float32 = {AT_FORALL_FP32(MILLRACE_OPERATOR_NAME)};
#undef MILLRACE_OPERATOR_NAME
  static const std::set<std::string> any_dtype = {
      "_to_copy",       "_unsafe_view", "cat",        "stack",        "select_backward",
      "slice_backward", "new_full",     "new_empty",  "new_zeros",    "new_ones",
      "all_reduce",     "all_gather",   "take_shard", "gather_shards"};
  static const std::set<std::string> arithmetic = {"add", "sub", "mul", "div"};
  const std::string name = base_name(node.op);
  if (low.contains(name) || is_fused_attention(node.op) || is_fused_attention_backward(node.op)) {
    return allows_autocast ? CastPolicy::kLow : CastPolicy::kFloat32;
  }
  if (any_dtype.contains(name) || moves_rows(node) || is_view_operator(node.op)) {
    return CastPolicy::kAsGiven;
  }
  if (!allows_autocast || float32.contains(name) || !is_elementwise(node.op) ||
      std::ranges::any_of(node.arguments, exceeds_float16)) {
    return CastPolicy::kFloat32;
  }
  const std::size_t operands = reads_of(node).size();
  if (operands < 2 || arithmetic.contains(name)) {
    return CastPolicy::kAsGiven;
  }
  return operands == 2 && name.ends_with("_backward") ? CastPolicy::kLikeValue
                                                      : CastPolicy::kFloat32;
}

// The fused attention kernel takes its mask and its log-sum-exp in float32.
bool takes_float32(const GraphNode& node, std::size_t argument) {
  if (node.op.starts_with("millrace::attention")) {
    return argument == AttentionCall::kMask || argument == AttentionCall::kLogSums;
  }
  return (is_fused_attention(node.op) && argument > 2) ||
         (is_fused_attention_backward(node.op) && argument > 4);
}

// Returns which argument of batch norm or pooling is the image. A backward's gradient comes first.
std::optional<std::size_t> image_argument(const GraphNode& node) {
  static const std::map<std::string, std::size_t> places = {
      {"aten::_native_batch_norm_legit.no_stats", 0},
      {"aten::_native_batch_norm_legit_functional", 0},
      {"aten::_native_batch_norm_legit_no_training", 0},
      {"aten::native_batch_norm_backward", 1},
      {"aten::max_pool2d_with_indices", 0},
      {"aten::max_pool2d_with_indices_backward", 1},
      {"aten::avg_pool2d", 0},
      {"aten::avg_pool2d_backward", 1},
      {"aten::_adaptive_avg_pool2d", 0},
      {"aten::_adaptive_avg_pool2d_backward", 1},
      {"millrace::batch_norm", 0},
      {"millrace::batch_norm_backward", 1},
      {"millrace::max_pool2d", 0},
      {"millrace::max_pool2d_backward", 2}};
  const auto found = places.find(node.op);
  return found == places.end() ? std::nullopt : std::optional(found->second);
}

class AutocastPass {
 public:
  AutocastPass(LayerGraphs graphs, at::ScalarType low, bool for_device)
      : graphs_(std::move(graphs)), low_(low), for_device_(for_device) {
    from_weights_.insert(graphs_.weights.begin(), graphs_.weights.end());
    for (const auto& [value, constant] : graphs_.constants) {
      from_weights_.insert(value);
    }
  }

  LayerGraphs run(const TensorSpecs& inputs, const TensorSpecs& outputs) {
    signals_.insert(graphs_.weights.begin(), graphs_.weights.end());
    signals_.insert(graphs_.gradients.begin(), graphs_.gradients.end());
    for (std::size_t i = 0; i < std::min(inputs.size(), graphs_.inputs.size()); ++i) {
      if (at::isFloatingType(inputs[i].dtype)) {
        signals_.insert(graphs_.inputs[i]);
      }
    }
    rewrite(graphs_.forward, outputs);
    rewrite(graphs_.input_gradient, inputs);
    rewrite(graphs_.weight_gradient, {});
    // A view that nothing reads any more would keep its float32 base in the stash.
    prune_layer(graphs_);
    return std::move(graphs_);
  }

 private:
  void rewrite(Graph& graph, const TensorSpecs& results) {
    const std::vector<GraphNode> nodes = std::exchange(graph.nodes, {});
    graph_ = &graph;
    // Later passes share the low copies of activations. They may get other versions of the weights.
    std::erase_if(low_copies_,
                  [this](const auto& entry) { return from_weights_.contains(entry.first); });
    views_.clear();
    for (const GraphNode& node : nodes) {
      add(node);
    }
    for (std::size_t i = 0; i < std::min(results.size(), graph.outputs.size()); ++i) {
      if (const at::ScalarType dtype = results[i].dtype;
          at::isFloatingType(dtype) && dtype != at::kDouble) {
        graph.outputs[i] = cast(graph.outputs[i], dtype);
      }
    }
  }

  void add(GraphNode node) {
    const GraphValues operands = reads_of(node);
    const bool is_signal =
        std::ranges::any_of(operands, [this](GraphValue each) { return signals_.contains(each); });
    if (is_signal) {
      signals_.insert(node.outputs.begin(), node.outputs.end());
    }
    // Tables such as rotary angles need float32, and models turn autocast off for them.
    const bool allows_autocast = std::ranges::none_of(
        node.outputs, [this](GraphValue each) { return graphs_.without_autocast.contains(each); });
    const CastPolicy policy = is_signal ? cast_policy(node, allows_autocast) : CastPolicy::kAsGiven;
    if (const auto image = image_argument(node);
        image && is_signal && allows_autocast && for_device_) {
      cast_around_image(node, *image);
    } else if (policy == CastPolicy::kLikeValue) {
      node.arguments[0] = emit("aten::type_as", {node.arguments[0], node.arguments[1]});
    } else if (policy != CastPolicy::kAsGiven) {
      for (std::size_t a = 0; a < node.arguments.size(); ++a) {
        const bool is_low = policy == CastPolicy::kLow && !takes_float32(node, a);
        cast_argument(node.arguments[a], is_low ? low_ : at::kFloat);
      }
    } else if (node.outputs.size() == 1 &&
               (is_reshape(node.op) || node.op == "aten::t" || node.op == "aten::transpose.int")) {
      views_[node.outputs.front()] = node;
    }
    const GraphValues reads = reads_of(node);
    if (std::ranges::all_of(reads,
                            [this](GraphValue each) { return from_weights_.contains(each); })) {
      from_weights_.insert(node.outputs.begin(), node.outputs.end());
    }
    if (graph_ == &graphs_.weight_gradient && node.op == "aten::mm") {
      // Keeps the pass fuse_accumulation from multiplying into the float32 sum.
      GraphValues results = std::move(node.outputs);
      node = {"aten::alias", {emit("aten::mm", std::move(node.arguments))}, std::move(results)};
    }
    graph_->nodes.push_back(std::move(node));
  }

  void cast_around_image(GraphNode& node, std::size_t image) {
    if (image > 0) {
      node.arguments[0] = emit("aten::type_as", {node.arguments[0], node.arguments[image]});
    }
    for (std::size_t a = image + 1; a < node.arguments.size(); ++a) {
      cast_argument(node.arguments[a], at::kFloat);
    }
  }

  GraphValue emit(const std::string& op, GraphList arguments) {
    graph_->nodes.push_back({op, std::move(arguments), {graphs_.new_value()}});
    return graph_->nodes.back().outputs.front();
  }

  void cast_argument(GraphArgument& argument, at::ScalarType dtype) {
    replace_values(argument, [&](GraphValue value) { return cast(value, dtype); });
  }

  // A transposed or reshaped tensor shares the low copy of its base. Float32 copies are not shared,
  // so that each is freed at once.
  GraphValue cast(GraphValue value, at::ScalarType dtype) {
    if (!value.defined()) {
      return value;
    }
    if (dtype != low_) {
      return emit("millrace::autocast", {value, static_cast<int>(dtype)});
    }
    if (const auto found = low_copies_.find(value); found != low_copies_.end()) {
      return found->second;
    }
    const auto view = views_.find(value);
    if (view == views_.end()) {
      return low_copies_[value] = emit("millrace::autocast", {value, static_cast<int>(dtype)});
    }
    GraphList arguments = view->second.arguments;
    cast_argument(arguments.front(), dtype);
    return low_copies_[value] = emit(view->second.op, std::move(arguments));
  }

  LayerGraphs graphs_;
  at::ScalarType low_;
  bool for_device_;
  Graph* graph_ = nullptr;  // that is being written
  std::map<GraphValue, GraphValue> low_copies_;
  std::map<GraphValue, GraphNode> views_;  // of graph_
  ValueSet from_weights_;                  // computed from weights and constants alone
  ValueSet signals_;  // depend on a trained weight, a floating-point input or a gradient
};

bool is_builtin_graph_layer(const Layer& layer) {
  return dynamic_cast<const GraphLayer*>(&layer) != nullptr &&
         std::string_view(layer.kind()) != "converted";
}

}  // namespace

void lower_output_dtypes(const Model& model, at::ScalarType low,
                         std::vector<TensorSpecs>& outputs) {
  std::vector<bool> is_low(model.layers.size());
  for (int l = 0; l < std::ssize(model.layers); ++l) {
    const bool is_builtin = is_builtin_graph_layer(*model.layers[l]);
    is_low[l] = is_builtin && l + 1 < std::ssize(model.layers);  // the loss takes float32
    for (const int from : model.inputs_of(l)) {
      if (from != kModelInput && !is_builtin) {
        is_low[from] = false;
      }
    }
  }
  for (std::size_t l = 0; l < outputs.size(); ++l) {
    for (TensorSpec& spec : outputs[l]) {
      spec.dtype = is_low[l] && spec.dtype == at::kFloat ? low : spec.dtype;
    }
  }
}

LayerPtr autocast_layer(const GraphLayer& layer, const ParameterStore& store,
                        const TensorSpecs& inputs, const TensorSpecs& outputs) {
  LayerDefinition definition = layer.definition();
  definition.outputs = [outputs](const Layer&, const TensorSpecs&) { return outputs; };
  definition.split = nullptr;
  definition.graphs = [graphs = layer.definition().graphs, low = store.compute_dtype(),
                       for_device = !store.device().is_cpu(), inputs,
                       outputs](std::size_t num_inputs) {
    return AutocastPass(graphs(num_inputs), low, for_device).run(inputs, outputs);
  };
  return make_graph_layer(std::move(definition));
}

}  // namespace millrace::internal
