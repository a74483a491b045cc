#include "millrace/model/exec/shared_graph.h"

#include <algorithm>
#include <utility>

#include "millrace/model/device/copies.h"
#include "millrace/model/ir/arguments.h"
#include "millrace/model/mapped_tensor.h"

namespace millrace::internal {
namespace {

thread_local const SharedResults* current_shared_results = nullptr;

// Numbers the values in the order of their first occurrence. Appends the free ones to `operands`.
Graph renumbered(Graph graph, GraphValues& operands) {
  std::map<GraphValue, GraphValue> numbers;
  const ValueMap number_of = [&numbers](GraphValue value) {
    return value.defined() ? numbers.try_emplace(value, GraphValue{numbers.size()}).first->second
                           : value;
  };
  for (GraphNode& node : graph.nodes) {
    for (const GraphValue read : reads_of(node)) {
      if (!numbers.contains(read)) {
        operands.push_back(read);
        number_of(read);
      }
    }
    replace_values(node.arguments, number_of, /*with_sizes=*/true);
    std::ranges::transform(node.outputs, node.outputs.begin(), number_of);
  }
  std::ranges::transform(graph.outputs, graph.outputs.begin(), number_of);
  return graph;
}

}  // namespace

at::Tensor constant_operand(const LayerContext& context, const GraphConstant& constant) {
  return context.store == nullptr ? as_operand(constant.stored, constant.dtype)
                                  : context.store->constant(constant.stored, constant.dtype);
}

at::Tensor host_input(const LayerContext& context, std::size_t index, std::size_t count) {
  const Tensors& batch = context.host_batch;
  const bool is_given =
      count - index <= batch.size() && batch[batch.size() + index - count].is_cpu();
  return is_given ? batch[batch.size() + index - count] : at::Tensor();
}

SharedResults::SharedResults() : outer_(std::exchange(current_shared_results, this)) {}

SharedResults::~SharedResults() { current_shared_results = outer_; }

Tensors SharedResults::copies(Tensors tensors, at::Device device) {
  std::vector<std::pair<at::Tensor, at::Tensor>> own;
  auto& known = current_shared_results == nullptr ? own : current_shared_results->copies_;
  const auto find = [&known](const at::Tensor& tensor) {
    return std::ranges::find_if(known,
                                [&](const auto& pair) { return pair.first.is_same(tensor); });
  };
  const auto is_elsewhere = [device](const at::Tensor& tensor) {
    return tensor.defined() && tensor.is_cpu() != device.is_cpu();
  };
  Tensors missing;
  std::ranges::copy_if(tensors, std::back_inserter(missing), [&](const at::Tensor& tensor) {
    return is_elsewhere(tensor) && find(tensor) == known.end();
  });
  const Tensors moved = device.is_cpu() ? download_all(missing) : missing;
  for (std::size_t i = 0; i < missing.size(); ++i) {
    known.emplace_back(missing[i], on_device(moved[i], device));
  }
  for (at::Tensor& tensor : tensors) {
    tensor = is_elsewhere(tensor) ? find(tensor)->second : tensor;
  }
  return tensors;
}

SharedGraph::SharedGraph(const Graph& graph, const LayerGraphs& layer, const std::string& name)
    : outputs_(graph.outputs),
      operands_(1, layer.symbols),
      graph_(std::make_unique<CompiledGraph>(graph, ValueSet(), name)) {
  std::string text = millrace::to_string(renumbered(graph, operands_));
  for (const GraphValue operand : operands_) {
    if (const auto found = layer.constants.find(operand); found != layer.constants.end()) {
      constants_.insert(*found);
      text += c10::toString(found->second.dtype);
    }
  }
  text_ = std::make_shared<const std::string>(std::move(text));
}

Tensors SharedGraph::results(const LayerContext& context, const Tensors& values) const {
  if (current_shared_results == nullptr) {
    return compute(context, values);
  }
  Tensors operands;
  for (const GraphValue operand : operands_) {
    const auto constant = constants_.find(operand);
    operands.push_back(constant == constants_.end() ? values[operand.index]
                                                    : constant->second.stored);
  }
  auto& entries = current_shared_results->entries_;
  for (const SharedResults::Entry& entry : entries) {
    if (std::ranges::equal(entry.operands, operands, &at::Tensor::is_same) &&
        *entry.text == *text_) {
      return entry.results;
    }
  }
  // The live rows, and a mask and a table each for full and for sliding-window attention.
  constexpr std::size_t kMostEntries = 5;
  if (entries.size() == kMostEntries) {
    entries.pop_front();
  }
  entries.push_back({text_, std::move(operands), compute(context, values)});
  return entries.back().results;
}

Tensors SharedGraph::compute(const LayerContext& context, Tensors values) const {
  const at::Tensor symbols = values[operands_.front().index];
  for (auto [value, constant] : constants_) {
    if (context.device().is_cpu()) {
      constant.stored = SharedResults::copies({constant.stored}, at::kCPU).front();
    }
    values[value.index] = constant_operand(context, constant);
  }
  return graph_->run(values, symbols_in(symbols), context);
}

}  // namespace millrace::internal
