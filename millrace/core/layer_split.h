// How each layer's work is divided within a tensor-parallel group: FlexFlow's sample, attribute and
// parameter dimensions. Plain values.
#pragma once

#include <map>
#include <string>
#include <vector>

#include "millrace/base/document.h"

namespace millrace {

// The layer's output is cut into samples x sequence x rows x columns tiles, and `channels` ranks
// compute each tile together. Tasks are numbered in that order, with the channel changing fastest.
// Each runs on one rank of the group.
struct LayerSplit {
  int samples = 1;
  int rows = 1;
  int channels = 1;
  std::vector<int> ranks{};  // of each task, all different; empty: the group's first ones
  int columns = 1;
  int sequence = 1;  // parts of each sample's tokens; above 1 only with one channel

  int tiles() const { return samples * sequence * rows * columns; }
  int tasks() const { return tiles() * channels; }
  int rank_of(int task) const { return ranks.empty() ? task : ranks[task]; }
  int task_of(int rank) const;  // -1 if it has none
  // Whether every rank computes the whole layer.
  bool is_replicated() const { return tasks() == 1 && ranks.empty(); }
  // Whether ranks without a task keep a copy of the weights too.
  bool keeps_weights_everywhere() const { return channels == 1 && ranks.empty(); }
  bool operator==(const LayerSplit&) const = default;
};

using LayerSplits = std::map<std::string, LayerSplit>;  // by layer name

// All degrees are 1 for a layer that is not listed.
LayerSplit split_of(const LayerSplits& splits, const std::string& layer);

// Whether some layers are listed, and each divides its sequences among all `parts` ranks in order.
bool is_context_parallel(const LayerSplits& splits, int parts);

// Reads the optional key "layer_splits" of a plan whose groups have `parts` ranks.
LayerSplits layer_splits_from(Reader& plan, int parts);
Value layer_splits_value(const LayerSplits& splits);

// "conv1 (samples 2 x rows 2), fc1 (channels 2 on ranks 3 1)"
std::string describe_splits(const LayerSplits& splits);

}  // namespace millrace
