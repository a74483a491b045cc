#include "millrace/model/exec/row_finder.h"

namespace millrace::internal {
namespace {

// `found` has pairs of indices and a mask. Indices with one dimension are empty sources.
bool has_dead_rows(const Tensors& found) {
  for (std::size_t i = 0; i + 1 < found.size(); i += 2) {
    if (found[i].dim() == 2 && found[i].numel() < found[i + 1].numel()) {
      return true;
    }
  }
  return false;
}

}  // namespace

RowFinder::RowFinder(const Graph& graph, const LayerGraphs& packed, const std::string& name)
    : graph_(graph, packed, name),
      inputs_(packed.inputs.begin(), packed.inputs.end() - std::ssize(graph.outputs)),
      reads_(free_values(graph)),
      num_values_(packed.num_values) {
  reads_.insert(packed.symbols);
}

Tensors RowFinder::find(const LayerContext& context, at::TensorList inputs) const {
  MILLRACE_CHECK(inputs_.size() <= inputs.size());
  Tensors values(num_values_);
  for (std::size_t i = 0; i < inputs_.size(); ++i) {
    if (reads_.contains(inputs_[i])) {
      const at::Tensor given = host_input(context, i, inputs_.size());
      values[inputs_[i].index] = given.defined() ? given : inputs[i];
    }
  }
  return context.device().is_cpu() ? graph_.results(context, values)
                                   : graph_.results({}, SharedResults::copies(values, at::kCPU));
}

Tensors RowFinder::packed_inputs(const LayerContext& context, at::TensorList inputs) const {
  const Tensors found = find(context, inputs);
  if (!has_dead_rows(found)) {
    return {};
  }
  Tensors all = SharedResults::copies(found, context.device());
  all.insert(all.begin(), inputs.begin(), inputs.begin() + std::ssize(inputs_));
  return all;
}

}  // namespace millrace::internal
