#include "millrace/methods/gnn/torch/commands/numbered_nodes.h"

#include <span>

#include "millrace/base/text.h"
#include "millrace/methods/gnn/torch/data/graph_dataset.h"

namespace millrace {

InputSamples numbered_nodes(const Dataset& dataset, const at::Tensor& given) {
  if (given.dim() != 1 || !at::isIntegralType(given.scalar_type(), /*includeBool=*/false)) {
    return {given};
  }
  const gnn::NodeIds ids = node_ids(dataset);
  const at::Tensor nodes = given.to(at::kLong).clone();
  InputSamples samples{.input = nodes, .id_name = "node"};
  for (int64_t& node :
       std::span(nodes.data_ptr<int64_t>(), static_cast<std::size_t>(nodes.numel()))) {
    const std::string& id = samples.ids.emplace_back(std::to_string(node));
    if (ids.are_node_numbers()) {
      continue;
    }
    const std::optional<gnn::Node> found = ids.find(id);
    if (!found) {
      throw Error(ErrorCode::kBadFile, "the graph has no node with the ID " + in_quotes(id));
    }
    node = *found;
  }
  return samples;
}

}  // namespace millrace
