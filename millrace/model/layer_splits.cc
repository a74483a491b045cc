#include "millrace/model/layer_splits.h"

#include <fmt/format.h>

#include <algorithm>
#include <optional>
#include <string>
#include <string_view>
#include <utility>

#include "millrace/model/convert/converted.h"
#include "millrace/model/split.h"
#include "millrace/model/transforms/channel_shard.h"
#include "millrace/model/transforms/tiled_layer.h"
#include "millrace/model/whole_parameter.h"

namespace millrace {
namespace {

// Null for an opaque layer.
const LayerDefinition* definition_at(const Model& model, int layer) {
  const auto* graphs = dynamic_cast<const GraphLayer*>(model.layers[layer].get());
  return graphs == nullptr ? nullptr : &graphs->definition();
}

// Whether dimension 0 of every tensor is the samples.
bool has_static_shapes(const Model& model, const std::vector<TensorSpecs>& outputs) {
  const auto is_dynamic = [](const TensorSpecs& specs) {
    return std::ranges::any_of(specs, &TensorSpec::dynamic);
  };
  return !is_dynamic(model.input_specs()) && std::ranges::none_of(outputs, is_dynamic);
}

bool has_only_forward_graphs(const Model& model) {
  return model.converted != nullptr && model.converted->purpose != ModelPurpose::kTrain;
}

bool returns_loss_share(const Model& model, int layer) {
  return layer + 1 == std::ssize(model.layers) && model.loss != nullptr &&
         std::string_view(model.loss->kind()) == "converted";
}

bool can_split_samples(const Model& model, const std::vector<TensorSpecs>& outputs, int layer) {
  const LayerDefinition* own = definition_at(model, layer);
  if (own == nullptr || own->mixes_samples || !own->buffers.empty()) {
    return false;
  }
  if (model.converted == nullptr) {
    return own->splits_samples && has_static_shapes(model, outputs) &&
           layer_inputs(model, outputs, layer).size() == model.inputs_of(layer).size();
  }
  const auto has_samples_first = [&model](int producer) {
    if (producer == kModelInput) {
      return model.converted->signature.has_samples(0);
    }
    const LayerDefinition* definition = definition_at(model, producer);
    return definition != nullptr && definition->splits_samples;
  };
  return model.converted->whole_batch.empty() &&
         (own->splits_samples || returns_loss_share(model, layer)) &&
         std::ranges::all_of(model.inputs_of(layer), has_samples_first);
}

// Of a layer that can be split by samples.
std::optional<RowWindow> row_window_at(const Model& model, const std::vector<TensorSpecs>& outputs,
                                       int layer) {
  if (outputs[layer].size() != 1 || outputs[layer].front().sample_shape.size() != 3) {
    return std::nullopt;
  }
  const LayerDefinition& definition = *definition_at(model, layer);
  if (model.converted == nullptr) {
    return definition.row_window;
  }
  const bool has_fixed_sizes = model.converted->signature.symbols().size() == 2;  // B and N
  const bool has_one_source = layer == 0 || outputs[layer - 1].size() == 1;
  return has_fixed_sizes && has_one_source ? internal::find_row_window(definition) : std::nullopt;
}

// Empty for a layer that has a split of its own.
internal::ChannelWeights channel_weights_at(const Model& model, int layer) {
  const LayerDefinition* definition = definition_at(model, layer);
  if (definition == nullptr || definition->split || definition->parameters.empty() ||
      is_tied(model, *model.layers[layer])) {
    return {};
  }
  return internal::find_channel_weights(*definition);
}

void check_split_degree(const Layer& layer, const char* dimension, int degree, int64_t most) {
  if (degree > most) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("layer \"{}\" ({}) cannot be split {} ways by {}; use at most {}",
                            layer.name(), layer.kind(), degree, dimension, most))
        .at_key("layer_splits");
  }
}

// Whether it needs tiled_layer().
bool is_tiled_split(const LayerSplit& split, int parts) {
  return !split.is_replicated() && (split.channels < parts || !split.ranks.empty());
}

void check_layer_split(const Model& model, const Layer& layer, const TileProfile& tiles,
                       const LayerSplit& split, int parts) {
  check_split_degree(layer, "samples", split.samples, tiles.splits_samples ? split.samples : 1);
  check_split_degree(layer, "rows", split.rows, tiles.most_rows);
  if (split.channels > 1 && (!layer.parameters().empty() || tiles.is_tied)) {
    check_split_degree(layer, "channels", split.channels,
                       std::max<int64_t>(most_parts(model, layer), tiles.most_channels));
  }
  if (is_tiled_split(split, parts) && !tiles.splits_samples) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("layer \"{}\" ({}) must run on the whole group; remove its ranks, and "
                            "set channels to 1 or {}",
                            layer.name(), layer.kind(), parts))
        .at_key("layer_splits");
  }
}

// A converted model's evaluation graphs may pass tensors of any shape between layers, so the ranks
// of the first tile compute the whole layer.
LayerSplit on_first_tile(const LayerSplit& split) {
  LayerSplit first{.channels = split.channels, .ranks = split.ranks};
  first.ranks.resize(split.ranks.empty() ? 0 : static_cast<std::size_t>(split.channels));
  return first;
}

// How each layer's output is held once the layer has run.
std::vector<LayerSplit> held_output_splits(const Model& model,
                                           const std::vector<LayerSplit>& tiled) {
  std::vector<LayerSplit> held = tiled;
  for (int l = 0; l < std::ssize(tiled); ++l) {
    for (const int from : model.inputs_of(l)) {
      if (from != kModelInput && tiled[l].is_replicated()) {
        held[from] = {};
      }
    }
  }
  held.at(held.size() - 1) = {};  // for the loss
  return held;
}

std::vector<internal::TiledInput> tiled_inputs_of(const Model& model, int layer,
                                                  const std::vector<TensorSpecs>& outputs,
                                                  const std::vector<LayerSplit>& held) {
  std::vector<internal::TiledInput> inputs;
  for (const int from : model.inputs_of(layer)) {
    const bool is_data = from == kModelInput;
    const TensorSpecs specs = is_data ? model.input_specs() : outputs[from];
    for (std::size_t k = 0; k < specs.size(); ++k) {
      internal::TiledInput input{
          .spec = specs[k],
          .held = is_data ? LayerSplit{} : held[from],
          .has_rows = model.converted == nullptr || inputs.empty(),
          .has_gradient = !is_data && specs[k].has_gradient &&
                          !at::isIntegralType(specs[k].dtype, /*includeBool=*/true)};
      if (is_data && model.converted != nullptr) {
        const BatchSignature& signature = model.converted->signature;
        input.has_samples = k < signature.input_names().size() && signature.has_samples(k);
      }
      inputs.push_back(std::move(input));
    }
  }
  return inputs;
}

}  // namespace

TileProfile profile_tiles(const Model& model, const std::vector<TensorSpecs>& outputs, int layer) {
  const internal::ChannelWeights weights = channel_weights_at(model, layer);
  TileProfile tiles{.splits_samples = can_split_samples(model, outputs, layer),
                    .most_channels = weights.least_width,
                    .gathered_channels = weights.total_width,
                    .is_tied = is_tied(model, *model.layers[layer])};
  if (!tiles.splits_samples) {
    return tiles;
  }
  if (const auto window = row_window_at(model, outputs, layer);
      window && window->padding < window->size) {
    tiles.most_rows = outputs[layer].front().sample_shape[1];
    tiles.halo_rows = std::max<int64_t>(0, window->size - window->stride);
  }
  return tiles;
}

void check_layer_splits(const Model& model, const LayerSplits& splits, int parts) {
  const std::vector<std::string> names = model.layer_names();
  const std::vector<TensorSpecs> outputs = layer_outputs(model);
  for (const auto& [name, split] : splits) {
    const auto index = static_cast<int>(std::ranges::find(names, name) - names.begin());
    if (index == std::ssize(names)) {
      throw Error(ErrorCode::kInvalidArgument,
                  fmt::format("{} has no layer \"{}\"; use a name from the plan's stages",
                              model.name, name))
          .at_key("layer_splits");
    }
    check_layer_split(model, *model.layers[index], profile_tiles(model, outputs, index), split,
                      parts);
  }
}

std::map<int, LayerPtr> channel_shards(const Model& model, const StagePart& part,
                                       const Model& trained) {
  check_layer_splits(has_only_forward_graphs(model) ? trained : model, part.splits, part.parts);
  std::map<int, LayerPtr> shards;
  for (int l = 0; l < std::ssize(model.layers); ++l) {
    const LayerSplit split = split_of(part.splits, model.layers[l]->name());
    if (split.channels == 1 || model.layers[l]->parameters().empty()) {
      continue;
    }
    const int channel = std::max(0, split.task_of(part.part)) % split.channels;
    const internal::ChannelWeights weights = channel_weights_at(trained, l);
    shards[l] = weights.dims.empty() ? model.layers[l]->split(channel, split.channels)
                                     : internal::channel_shard(*definition_at(model, l), weights,
                                                               channel, split.channels);
  }
  return shards;
}

void tile_layers(const Model& model, const StagePart& part, const std::vector<int>& stage,
                 const std::vector<TensorSpecs>& outputs, std::map<int, LayerPtr>& rewritten) {
  std::vector<LayerSplit> tiled(model.layers.size());  // replicated outside the stage
  for (const int l : stage) {
    if (const LayerSplit split = split_of(part.splits, model.layers[l]->name());
        is_tiled_split(split, part.parts)) {
      tiled[l] = has_only_forward_graphs(model) ? on_first_tile(split) : split;
    }
  }
  const std::vector<LayerSplit> held = held_output_splits(model, tiled);
  for (const int l : stage) {
    if (tiled[l].is_replicated()) {
      continue;
    }
    const LayerSplit planned = split_of(part.splits, model.layers[l]->name());
    const bool all_hold = planned.tasks() == part.parts || planned.keeps_weights_everywhere() ||
                          is_tied(model, *model.layers[l]);
    internal::TiledLayout layout{
        .split = tiled[l],
        .window = tiled[l].rows > 1 ? row_window_at(model, outputs, l).value() : RowWindow{},
        .inputs = tiled_inputs_of(model, l, outputs, held),
        .outputs = outputs[l],
        .held = held[l],
        .is_converted = model.converted != nullptr,
        .sums_outputs = returns_loss_share(model, l),
        .all_hold_weights = all_hold,
        .holds_weights = all_hold || planned.task_of(part.part) >= 0};
    const Layer& own = rewritten.contains(l) ? *rewritten[l] : *model.layers[l];
    rewritten[l] =
        internal::tiled_layer(dynamic_cast<const GraphLayer&>(own).definition(), std::move(layout));
  }
}

bool is_repeated_slot(const Model& model, const StagePart& part, const ParameterSlot& slot) {
  if (!slot.is_shard()) {
    return part.part != 0;
  }
  if (part.splits.empty()) {
    return false;
  }
  const LayerSplit split = split_of(part.splits, slot.layer);
  const int task = split.task_of(part.part);
  return task < 0 || task >= (whole_shape(model, slot) == slot.shape ? 1 : split.channels);
}

}  // namespace millrace
