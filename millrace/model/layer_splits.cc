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

// Null if the conversion has no graphs for parts of a sequence, or its layers have changed since.
const SequenceLayer* sequence_layer_at(const Model& model, int layer) {
  const ConvertedParts* parts = model.converted.get();
  return parts != nullptr && parts->rewrites.empty() &&
                 parts->sequence_layers.size() == model.layers.size()
             ? &parts->sequence_layers[layer]
             : nullptr;
}

bool can_split_sequence(const Model& model, int layer) {
  return why_sequence_stays_whole(model, layer).empty();
}

std::vector<internal::TiledTensor> tiled_outputs_of(const Model& model, int layer,
                                                    const TensorSpecs& specs) {
  const SequenceLayer* sequence = layer == kModelInput ? nullptr : sequence_layer_at(model, layer);
  std::vector<internal::TiledTensor> tensors;
  for (std::size_t k = 0; k < specs.size(); ++k) {
    tensors.push_back({specs[k], sequence != nullptr ? sequence->token_dims.at(k) : -1});
  }
  return tensors;
}

// Of a layer that can be split by samples. Builtin layers have square windows.
std::optional<RowWindow> row_window_at(const Model& model, const std::vector<TensorSpecs>& outputs,
                                       int layer, internal::ImageAxis axis) {
  if (outputs[layer].size() != 1 || outputs[layer].front().sample_shape.size() != 3) {
    return std::nullopt;
  }
  const LayerDefinition& definition = *definition_at(model, layer);
  if (model.converted == nullptr) {
    return definition.row_window;
  }
  const bool has_fixed_sizes = model.converted->signature.symbols().size() == 2;  // B and N
  const bool has_one_source = layer == 0 || outputs[layer - 1].size() == 1;
  return has_fixed_sizes && has_one_source ? internal::find_row_window(definition, axis)
                                           : std::nullopt;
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
  check_split_degree(layer, "columns", split.columns, tiles.most_columns);
  if (split.channels > 1 && (!layer.parameters().empty() || tiles.is_tied)) {
    check_split_degree(layer, "channels", split.channels,
                       std::max<int64_t>(most_parts(model, layer), tiles.most_channels));
  }
  if (is_tiled_split(split, parts) && !tiles.splits_samples && split.sequence == 1) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("layer \"{}\" ({}) must run on the whole group; remove its ranks, and "
                            "set channels to 1 or {}",
                            layer.name(), layer.kind(), parts))
        .at_key("layer_splits");
  }
}

// The split that these graphs run by. A converted model's evaluation graphs may pass tensors of any
// shape between layers, so the ranks of the first tile compute all samples, rows and columns. The
// graphs for a later kind of batch, such as a single token, may not divide a sequence.
LayerSplit running_split(const Model& model, const StagePart& part, int layer) {
  LayerSplit split = split_of(part.splits, model.layers[layer]->name());
  const bool is_forward_only = has_only_forward_graphs(model);
  if (split.sequence > 1 && !can_split_sequence(model, layer) &&
      (is_forward_only || split.ranks.empty())) {
    split.sequence = 1;
  }
  if (is_forward_only) {
    split.samples = split.rows = split.columns = 1;
    split.ranks.resize(split.ranks.empty() ? 0 : static_cast<std::size_t>(split.tasks()));
  }
  return split;
}

// How each layer's output is held once the layer has run. `tiled` covers all stages.
std::vector<LayerSplit> held_output_splits(const Model& model, const std::vector<LayerSplit>& tiled,
                                           const std::vector<int>& stage) {
  const auto is_inside = [&stage](int layer) { return std::ranges::binary_search(stage, layer); };
  std::vector<LayerSplit> held = tiled;
  for (int l = 0; l < std::ssize(tiled); ++l) {
    for (const int from : model.inputs_of(l)) {
      if (from == kModelInput) {
        continue;
      }
      const bool stays = is_inside(from) && is_inside(l)
                             ? !tiled[l].is_replicated()
                             : tiled[l].sequence > 1 && tiled[l] == tiled[from];
      if (!stays) {
        held[from] = {};
      }
    }
  }
  held.at(held.size() - 1) = {};  // for the loss
  return held;
}

// Whether the graphs for a part of a sequence return a gradient of that input.
bool has_part_gradient(const Model& model, int layer, std::size_t input) {
  const LayerDefinition& part =
      dynamic_cast<const GraphLayer&>(*sequence_layer_at(model, layer)->part).definition();
  const GraphValues gradients = part.graphs(part.num_inputs).input_gradient.outputs;
  return input < gradients.size() && gradients[input].defined();
}

std::vector<internal::TiledInput> tiled_inputs_of(const Model& model, int layer,
                                                  const std::vector<TensorSpecs>& outputs,
                                                  const std::vector<LayerSplit>& held,
                                                  bool splits_sequence) {
  std::vector<internal::TiledInput> inputs;
  for (const int from : model.inputs_of(layer)) {
    const bool is_data = from == kModelInput;
    const TensorSpecs specs = is_data ? model.input_specs() : outputs[from];
    const std::vector<internal::TiledTensor> tensors = tiled_outputs_of(model, from, specs);
    for (std::size_t k = 0; k < specs.size(); ++k) {
      internal::TiledInput input{
          .tensor = tensors[k],
          .held = is_data ? LayerSplit{} : held[from],
          .has_rows = model.converted == nullptr || inputs.empty(),
          .has_gradient = !is_data && specs[k].has_gradient &&
                          !at::isIntegralType(specs[k].dtype, /*includeBool=*/true)};
      if (is_data && model.converted != nullptr) {
        const BatchSignature& signature = model.converted->signature;
        input.has_samples = k < signature.input_names().size() && signature.has_samples(k);
        input.has_gradient = splits_sequence && specs[k].has_gradient &&
                             has_part_gradient(model, layer, inputs.size());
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
  if (can_split_sequence(model, layer)) {
    tiles.splits_sequence = true;
    tiles.key_value_bytes = sequence_layer_at(model, layer)->key_value_bytes;
  }
  const auto set_axis = [&](internal::ImageAxis axis, int64_t& most, int64_t& halo) {
    if (const auto window = row_window_at(model, outputs, layer, axis);
        window && window->padding < window->size) {
      most = outputs[layer].front().sample_shape[axis == internal::ImageAxis::kRows ? 1 : 2];
      halo = std::max<int64_t>(0, window->size - window->stride);
    }
  };
  if (tiles.splits_samples) {
    set_axis(internal::ImageAxis::kRows, tiles.most_rows, tiles.halo_rows);
    set_axis(internal::ImageAxis::kColumns, tiles.most_columns, tiles.halo_columns);
  }
  return tiles;
}

std::string why_sequence_stays_whole(const Model& model, int layer) {
  if (const SequenceLayer* sequence = sequence_layer_at(model, layer)) {
    return sequence->why_whole;
  }
  if (model.converted == nullptr) {
    return "only a model that is converted from PyTorch divides its sequences";
  }
  return model.converted->sequence_layers.empty()
             ? "its inputs have no length that may vary, or millrace.convert wrote it without "
               "split_sequence=True"
             : "layer fusion, local learning or deferred batch norm has rewritten the model";
}

LayerSplits sequence_splits(const Model& model, int parts) {
  LayerSplits splits;
  for (int l = 0; parts > 1 && l < std::ssize(model.layers); ++l) {
    if (can_split_sequence(model, l)) {
      splits[model.layers[l]->name()] = {.sequence = parts};
    }
  }
  return splits;
}

int64_t sequence_length(const Model& model, at::TensorList inputs) {
  if (sequence_layer_at(model, 0) == nullptr) {
    return 0;
  }
  const at::Tensor& symbols = inputs.at(model.extra_inputs.size());
  return symbols.const_data_ptr<int64_t>()[model.converted->length_symbol];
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
    if (split.sequence > 1 && !can_split_sequence(model, index)) {
      throw Error(ErrorCode::kInvalidArgument,
                  fmt::format("layer \"{}\" cannot be split by sequence: {}", name,
                              why_sequence_stays_whole(model, index)))
          .at_key("layer_splits");
    }
    check_layer_split(model, *model.layers[index], profile_tiles(model, outputs, index), split,
                      parts);
  }
}

std::map<int, LayerPtr> task_layers(const Model& model, const StagePart& part,
                                    const Model& trained) {
  const Model& checked = has_only_forward_graphs(model) ? trained : model;
  LayerSplits splits = part.splits;
  for (int l = 0; l < std::ssize(checked.layers); ++l) {
    if (const auto found = splits.find(checked.layers[l]->name()); found != splits.end()) {
      found->second = running_split(checked, part, l);
    }
  }
  check_layer_splits(checked, splits, part.parts);
  std::map<int, LayerPtr> shards;
  for (int l = 0; l < std::ssize(model.layers); ++l) {
    const LayerSplit split = split_of(part.splits, model.layers[l]->name());
    if (running_split(model, part, l).sequence > 1) {
      shards[l] = make_graph_layer(
          dynamic_cast<const GraphLayer&>(*sequence_layer_at(model, l)->part).definition());
    }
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
  std::vector<LayerSplit> tiled(model.layers.size());
  for (int l = 0; l < std::ssize(tiled); ++l) {
    if (is_tiled_split(split_of(part.splits, model.layers[l]->name()), part.parts)) {
      tiled[l] = running_split(model, part, l);
    }
  }
  const std::vector<LayerSplit> held = held_output_splits(model, tiled, stage);
  for (const int l : stage) {
    if (tiled[l].is_replicated()) {
      continue;
    }
    const LayerSplit planned = split_of(part.splits, model.layers[l]->name());
    const bool all_hold = planned.tasks() == part.parts || planned.keeps_weights_everywhere() ||
                          is_tied(model, *model.layers[l]);
    const auto window = [&](int degree, internal::ImageAxis axis) {
      return degree > 1 ? row_window_at(model, outputs, l, axis).value() : RowWindow{};
    };
    internal::TiledLayout layout{
        .split = tiled[l],
        .rows = window(tiled[l].rows, internal::ImageAxis::kRows),
        .columns = window(tiled[l].columns, internal::ImageAxis::kColumns),
        .inputs = tiled_inputs_of(model, l, outputs, held, tiled[l].sequence > 1),
        .outputs = tiled_outputs_of(model, l, outputs[l]),
        .held = held[l],
        .is_converted = model.converted != nullptr,
        .sums_outputs = returns_loss_share(model, l),
        .returns_tokens_once = l + 1 == std::ssize(model.layers),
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
