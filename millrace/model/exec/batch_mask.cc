#include "millrace/model/exec/batch_mask.h"

#include <fmt/format.h>

#include <map>
#include <utility>

#include "millrace/model/internal/native.h"
#include "millrace/model/ir/arguments.h"
#include "millrace/model/passes/fused_attention.h"

namespace millrace::internal {
namespace {

// Whether the mask is causal. One of size 1 is not, as it may be broadcast over queries or keys.
bool is_lower_triangle(const at::Tensor& mask) {
  return mask.scalar_type() == at::kBool && mask.dim() >= 2 && mask.size(-1) > 1 &&
         mask.size(-2) == mask.size(-1) &&
         mask.equal(mask.new_ones({mask.size(-1), mask.size(-1)}).tril_().expand_as(mask));
}

const at::Tensor* tag_of_mask(const at::Tensor& mask) {
  if (is_lower_triangle(mask)) {
    return &causal_mask_tag();
  }
  return mask.scalar_type() == at::kBool && mask.all().item<bool>() ? &open_mask_tag() : nullptr;
}

}  // namespace

BatchMask::BatchMask(const Graph& graph, const LayerGraphs& layer, std::size_t num_row_inputs,
                     const std::string& name)
    : symbols_(layer.symbols),
      inputs_(layer.inputs.begin(),
              layer.inputs.end() - static_cast<std::ptrdiff_t>(num_row_inputs)),
      reads_(free_values(graph)),
      graph_(graph, layer, name) {
  for (const GraphNode& node : graph.nodes) {
    collect_size_expressions(node.arguments, sizes_);
  }
}

at::Tensor BatchMask::compute(const LayerContext& context, const Tensors& values) const {
  const at::Tensor* tag = find_tag(context, values);
  return tag != nullptr ? *tag : graph_.results(context, values).front();
}

const at::Tensor* BatchMask::find_tag(const LayerContext& context,
                                      const Tensors& layer_values) const {
  Tensors values(layer_values.size());
  values[symbols_.index] = layer_values[symbols_.index];
  std::string key;
  for (std::size_t i = 0; i < inputs_.size(); ++i) {
    if (!reads_.contains(inputs_[i])) {
      continue;
    }
    const at::Tensor input = host_input(context, i, inputs_.size());
    if (!input.defined() || !input.eq(1).all().item<bool>()) {
      return nullptr;
    }
    values[inputs_[i].index] = input;
    key += shape_text(input.sizes()) + c10::toString(input.scalar_type());
  }
  key += graph_.text();
  for (const SizeExpression& size : sizes_) {
    key += fmt::format(" {}", size.evaluate(symbols_in(values[symbols_.index])).toDouble());
  }

  constexpr std::size_t kMostAnswers = 4096;
  thread_local std::map<std::string, const at::Tensor*> answers;
  if (const auto found = answers.find(key); found != answers.end()) {
    return found->second;
  }
  if (answers.size() >= kMostAnswers) {
    answers.clear();
  }
  const at::Tensor* answer = tag_of_mask(graph_.compute({}, std::move(values)).front());
  answers.emplace(std::move(key), answer);
  return answer;
}

}  // namespace millrace::internal
