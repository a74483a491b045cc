// Which parameters are matrices, and which of those Muon orthogonalizes.
#include <fmt/format.h>

#include <algorithm>
#include <set>
#include <string_view>

#include "millrace/base/error.h"
#include "millrace/core/optimizer_keys.h"
#include "millrace/model/optim/optimizer.h"

namespace millrace {
namespace {

// The parameters of embeddings, of auxiliary heads, and of the first and last layer with weights.
std::set<std::string> input_and_output_parameters(const Model& model) {
  std::set<std::string> names;
  const auto add = [&names](const Layer& layer) {
    for (const ParameterSpec& parameter : layer.parameters()) {
      names.insert(layer.tensor_name(parameter.name));
    }
  };
  const auto has_weights = [](const LayerPtr& layer) {
    return !layer->parameters().empty() || !layer->borrowed().empty();
  };
  const auto first = std::find_if(model.layers.begin(), model.layers.end(), has_weights);
  if (first != model.layers.end()) {
    add(**first);
    add(**std::find_if(model.layers.rbegin(), model.layers.rend(), has_weights));
  }
  for (const LayerPtr& layer : model.layers) {
    const std::string_view kind = layer->kind();
    if (kind.ends_with("embedding") || kind == "local_head") {
      add(*layer);
    }
  }
  return names;
}

}  // namespace

std::vector<MatrixShape> matrix_shapes(const Stage& stage) {
  const std::set<std::string> outer = input_and_output_parameters(stage.model());
  std::vector<MatrixShape> shapes;
  for (const ParameterSlot& slot : stage.slots()) {
    MatrixShape& shape = shapes.emplace_back();
    if (slot.shape.size() >= 2 && slot.elements > 0) {
      shape.rows = slot.shape.front();
      shape.columns = slot.elements / shape.rows;
      shape.is_hidden = shape.rows > 1 && shape.columns > 1 && !outer.contains(slot.name);
    }
  }
  return shapes;
}

std::vector<bool> orthogonalized(const TrainConfig& config, const FlatLayout& layout) {
  std::vector<int> groups = groups_of(config, layout.names);
  groups.resize(layout.offsets.size(), -1);
  std::vector<bool> chosen(layout.offsets.size());
  for (std::size_t p = 0; p < layout.matrices.size(); ++p) {
    bool wanted = config.orthogonalize.value_or(layout.matrices[p].is_hidden);
    if (groups[p] >= 0) {
      const ParameterGroup& group = config.groups[static_cast<std::size_t>(groups[p])];
      wanted = group.settings.orthogonalize.value_or(wanted);
    }
    chosen[p] = wanted && layout.matrices[p].rows > 0;
  }
  return chosen;
}

void check_matrices(const TrainConfig& config, const Model& model) {
  if (!updates_whole_matrices(config)) {
    return;
  }
  const Stage whole(model, 0, static_cast<int>(model.layers.size()));
  const std::vector<bool> chosen = orthogonalized(config, flat_layout(whole));
  if (std::find(chosen.begin(), chosen.end(), true) == chosen.end()) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("Muon would orthogonalize no matrix of {}; name its hidden matrices in "
                            "a parameter group with orthogonalize = true, or use adamw",
                            model.name))
        .at_key("train.optimizer");
  }
}

}  // namespace millrace
