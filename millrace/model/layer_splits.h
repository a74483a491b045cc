// Applies a plan's layer_splits to a model: each layer is divided by samples, sequence, rows,
// columns and channels, as in "Beyond Data and Model Parallelism for Deep Neural Networks"
// (FlexFlow), SysML 2019. Pure functions.
#pragma once

#include <map>
#include <string>
#include <vector>

#include "millrace/core/layer_split.h"
#include "millrace/core/profile.h"
#include "millrace/model/stage.h"

namespace millrace {

// `outputs` is layer_outputs(model).
TileProfile profile_tiles(const Model& model, const std::vector<TensorSpecs>& outputs, int layer);

// Throws Error(kInvalidArgument) for an unknown layer, or one that cannot be divided as listed.
void check_layer_splits(const Model& model, const LayerSplits& splits, int parts);

// Why the layer's tokens cannot be divided; empty if they can.
std::string why_sequence_stays_whole(const Model& model, int layer);
// Context parallelism: every layer that can divides its tokens among all `parts` ranks.
LayerSplits sequence_splits(const Model& model, int parts);
// The length of those sequences in a microbatch, given the model's inputs; 0 if there are none.
int64_t sequence_length(const Model& model, at::TensorList inputs);

// By index: what this rank's task runs in place of each layer that is split by channels or by
// sequence. `trained` has the same parameters, and decides which are sharded.
std::map<int, LayerPtr> task_layers(const Model& model, const StagePart& part,
                                    const Model& trained);

// Puts into `rewritten` the layers of `stage` (ascending) of which some rank does not compute the
// whole output. One that is there already is wrapped. An output stays in tiles if only such layers
// take it. Only tokens stay divided between stages, for a layer with the same split.
void tile_layers(const Model& model, const StagePart& part, const std::vector<int>& stage,
                 const std::vector<TensorSpecs>& outputs, std::map<int, LayerPtr>& rewritten);

// ParameterSlot::is_repeat, from the slot's other fields.
bool is_repeated_slot(const Model& model, const StagePart& part, const ParameterSlot& slot);

}  // namespace millrace
