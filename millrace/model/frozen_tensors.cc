#include "millrace/model/frozen_tensors.h"

#include <algorithm>
#include <string_view>

#include "millrace/model/compact_tensor.h"
#include "millrace/model/exec/graph_layer.h"

namespace millrace {
namespace {

// A quantized matrix has a second constant, of the quantized dtype.
int64_t held_bytes(const LayerGraphs& graphs, const at::Tensor& stored) {
  for (const auto& [value, constant] : graphs.constants) {
    if (constant.stored.is_same(stored) && internal::is_quantized_dtype(constant.dtype)) {
      return stored.size(0) *
             kernels::compact_bytes(internal::compact_format_of(constant.dtype), stored.size(1));
    }
  }
  return stored.numel() * stored.element_size();
}

}  // namespace

std::vector<FrozenTensor> frozen_tensors(const Layer& layer) {
  const auto* converted = dynamic_cast<const GraphLayer*>(&layer);
  if (converted == nullptr || std::string_view(layer.kind()) != "converted") {
    return {};
  }
  LayerGraphs graphs = converted->definition().graphs(converted->definition().num_inputs);
  ValueSet reads;
  for (const Graph* graph : graphs.graphs()) {
    reads.merge(free_values(*graph));
  }
  std::vector<FrozenTensor> frozen;
  for (const auto& [value, constant] : graphs.constants) {
    const at::Tensor& stored = constant.stored;
    const auto is_stored = [&stored](const FrozenTensor& each) {
      return each.stored.is_same(stored);
    };
    if (reads.contains(value) && std::ranges::none_of(frozen, is_stored)) {
      frozen.push_back({stored, held_bytes(graphs, stored)});
    }
  }
  return frozen;
}

}  // namespace millrace
