#include "millrace/model/frozen_tensors.h"

#include <algorithm>
#include <fstream>
#include <map>
#include <sstream>
#include <string>
#include <string_view>

#include "millrace/base/document.h"
#include "millrace/model/convert/converted.h"
#include "millrace/model/exec/graph_layer.h"
#include "millrace/model/quantized_matrix.h"

namespace millrace {
namespace {

int64_t held_bytes(const GraphConstant& constant) {
  const at::Tensor& stored = constant.stored;
  if (const char* format = internal::format_asked_by(constant.dtype)) {
    return stored.size(0) * internal::QuantizedFormat(format).row_bytes(stored.size(1));
  }
  return stored.numel() * stored.element_size();
}

// Whether only embeddings read the value, directly or after decoding it.
bool is_only_looked_up(const Graph& forward, GraphValue value) {
  return std::ranges::all_of(forward.nodes, [&](const GraphNode& node) {
    const auto is_value = [value](const GraphArgument& each) { return each.value() == value; };
    return std::ranges::none_of(node.arguments, is_value) || node.op == "aten::embedding" ||
           (node.op == "millrace::dequantize" && is_only_looked_up(forward, node.outputs.at(0)));
  });
}

// The first address of each of this process's mappings of a file, by its end.
std::map<std::uintptr_t, std::uintptr_t> file_mappings() {
  std::map<std::uintptr_t, std::uintptr_t> begins;
  std::ifstream maps("/proc/self/maps");
  for (std::string line; std::getline(maps, line);) {
    std::uintptr_t begin = 0;
    std::uintptr_t end = 0;
    char dash = 0;
    std::string skipped;  // permissions, offset and device
    std::string inode;
    std::istringstream fields(line);
    if (fields >> std::hex >> begin >> dash >> end >> skipped >> skipped >> skipped >> inode &&
        inode != "0") {
      begins[end] = begin;
    }
  }
  return begins;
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
      frozen.push_back({stored, held_bytes(constant), is_only_looked_up(graphs.forward, value)});
    }
  }
  return frozen;
}

std::set<std::string> encoded_tensors(const Model& model) {
  const auto may_be_codes = [](const auto& named) { return named.second.dtype == at::kByte; };
  if (model.converted == nullptr || std::ranges::none_of(model.converted->tensors, may_be_codes)) {
    return {};
  }
  std::set<std::string> names;
  const Document manifest = parse_json(model.converted->manifest, "the converted model");
  for (Reader& entry : Reader(manifest).objects("tensors")) {
    if (entry.has("encoding")) {
      names.insert(entry.text("name"));
    }
  }
  return names;
}

int64_t anonymous_frozen_bytes(const Model& model) {
  if (model.converted == nullptr) {
    return 0;
  }
  const std::map<std::uintptr_t, std::uintptr_t> files = file_mappings();
  int64_t bytes = 0;
  for (const auto& [name, tensor] : model.converted->tensors_of_kind(TensorKind::kConstant)) {
    const auto address = reinterpret_cast<std::uintptr_t>(tensor.const_data_ptr());
    const auto file = files.upper_bound(address);
    if (tensor.is_cpu() && (file == files.end() || address < file->second)) {
      bytes += tensor.numel() * tensor.element_size();
    }
  }
  return bytes;
}

}  // namespace millrace
