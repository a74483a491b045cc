#include "millrace/model/exec/batch_mask.h"

#include <fmt/format.h>

#include <map>
#include <utility>

#include "millrace/model/internal/native.h"
#include "millrace/model/ir/arguments.h"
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

// Whether the mask is causal. One of size 1 is not, as it may be broadcast over queries or keys.
bool is_lower_triangle(const at::Tensor& mask) {
  return mask.scalar_type() == at::kBool && mask.dim() >= 2 && mask.size(-1) > 1 &&
         mask.size(-2) == mask.size(-1) &&
         mask.equal(mask.new_ones({mask.size(-1), mask.size(-1)}).tril_().expand_as(mask));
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
  const SymbolValues symbols = symbols_in(held);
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

}  // namespace millrace::internal
