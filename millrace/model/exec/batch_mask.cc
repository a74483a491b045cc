#include "millrace/model/exec/batch_mask.h"

#include <fmt/format.h>

#include <algorithm>
#include <map>
#include <utility>

#include "millrace/model/internal/native.h"
#include "millrace/model/ops/attention.h"
#include "millrace/model/passes/data_flow.h"
#include "millrace/model/passes/fused_attention.h"

namespace millrace::internal {
namespace {

void collect_size_expressions(const GraphList& arguments, std::vector<SizeExpression>& sizes) {
  for (const GraphArgument& argument : arguments) {
    if (const auto* size = argument.as<SizeExpression>()) {
      sizes.push_back(*size);
    } else if (const auto* items = argument.as<GraphList>()) {
      collect_size_expressions(*items, sizes);
    }
  }
}

// A dimension of size 1 may be broadcast over the queries or keys.
bool is_lower_triangle(const at::Tensor& mask) {
  return mask.scalar_type() == at::kBool && mask.dim() >= 2 && mask.size(-1) > 1 &&
         mask.size(-2) == mask.size(-1) &&
         mask.equal(mask.new_ones({mask.size(-1), mask.size(-1)}).tril_().expand_as(mask));
}

ValueSet values_used_only_as_masks(LayerGraphs& layer) {
  const auto is_mask = [](const ValueUse& use) {
    return use.is(kFusedAttention, AttentionCall::kMask) ||
           use.is(kFusedAttentionBackward, AttentionCall::kMask);
  };
  const DataFlow flow(layer);
  ValueSet masks;
  for (const GraphNode& node : layer.forward.nodes) {
    if (node.outputs.size() == 1) {
      const std::vector<ValueUse> uses = flow.uses(node.outputs[0]);
      if (!uses.empty() && std::ranges::all_of(uses, is_mask)) {
        masks.insert(node.outputs[0]);
      }
    }
  }
  return masks;
}

}  // namespace

BatchMask::BatchMask(const Graph& graph, const LayerGraphs& layer, const std::string& name)
    : value_(graph.outputs.front()),
      symbols_(layer.symbols),
      inputs_(layer.inputs),
      reads_(free_values(graph)),
      graph_(std::make_unique<CompiledGraph>(graph, ValueSet(), name)),
      text_(millrace::to_string(graph)) {
  for (const GraphNode& node : graph.nodes) {
    collect_size_expressions(node.arguments, sizes_);
  }
}

at::Tensor BatchMask::compute(const LayerContext& context, Tensors values) const {
  const at::Tensor held = values[symbols_.index];
  const SymbolValues symbols(held.const_data_ptr<int64_t>(),
                             static_cast<std::size_t>(held.numel()));
  if (is_causal(context.host_batch, values.size(), symbols)) {
    return causal_mask_tag();
  }
  return graph_->run(values, symbols, context).front();
}

bool BatchMask::is_causal(const Tensors& host_batch, std::size_t num_values,
                          SymbolValues symbols) const {
  Tensors values(num_values);
  std::string key;
  for (std::size_t i = 0; i < inputs_.size(); ++i) {
    if (!reads_.contains(inputs_[i])) {
      continue;
    }
    const std::size_t from_end = inputs_.size() - i;  // a layer takes the batch last
    if (from_end > host_batch.size()) {
      return false;
    }
    const at::Tensor& input = host_batch[host_batch.size() - from_end];
    if (!input.is_cpu() || !input.eq(1).all().item<bool>()) {
      return false;
    }
    values[inputs_[i].index] = input;
    key += shape_text(input.sizes()) + c10::toString(input.scalar_type());
  }
  for (const SizeExpression& size : sizes_) {
    key += fmt::format(" {}", size.evaluate(symbols).toDouble());
  }
  key += text_;

  constexpr std::size_t kMostAnswers = 4096;
  thread_local std::map<std::string, bool> answers;
  if (const auto found = answers.find(key); found != answers.end()) {
    return found->second;
  }
  if (answers.size() >= kMostAnswers) {
    answers.clear();
  }
  const bool answer = is_lower_triangle(graph_->run(values, symbols).front());
  answers.emplace(std::move(key), answer);
  return answer;
}

std::vector<BatchMask> take_batch_masks(LayerGraphs& layer, const std::string& name) {
  const ValueSet inputs(layer.inputs.begin(), layer.inputs.end());
  const auto is_aten = [](const GraphNode& node) { return node.op.starts_with("aten::"); };
  std::vector<BatchMask> masks;
  for (const GraphValue mask : values_used_only_as_masks(layer)) {
    Graph graph{layer.forward.nodes, GraphValues(1, mask)};
    std::erase_if(graph.nodes, [](const GraphNode& node) { return node.outputs.empty(); });
    graph = without_unused_nodes(std::move(graph), {});
    if (std::ranges::includes(inputs, free_values(graph)) &&
        std::ranges::all_of(graph.nodes, is_aten)) {
      masks.emplace_back(graph, layer, name);
      std::erase_if(layer.forward.nodes,
                    [&graph](const GraphNode& node) { return node.outputs == graph.outputs; });
      prune_layer(layer);
    }
  }
  return masks;
}

}  // namespace millrace::internal
