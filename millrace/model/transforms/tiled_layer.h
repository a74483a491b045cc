// A layer that computes only this rank's samples and rows of its outputs, or nothing. The
// weight-gradient pass all-reduces among the ranks that hold the same weights.
#pragma once

#include <optional>
#include <vector>

#include "millrace/core/layer_split.h"
#include "millrace/model/exec/graph_layer.h"

namespace millrace::internal {

struct TiledInput {
  TensorSpec spec;          // of the whole tensor
  LayerSplit held;          // how it arrives
  bool has_samples = true;  // else every tile reads all of it
  bool has_rows = true;     // else every tile reads all rows of its samples
  bool has_gradient = true;
};

struct TiledLayout {
  LayerSplit split;
  RowWindow window;  // if rows are split
  std::vector<TiledInput> inputs;
  TensorSpecs outputs;
  LayerSplit held;            // how the outputs are returned: as `split`, or replicated
  bool is_converted = false;  // its last input is then the symbols, of which the first is B
  bool sums_outputs = false;  // each tile returns its share of the loss
  bool all_hold_weights = true;
  bool holds_weights = true;  // this rank
};

// Finds the input rows that each output row of a converted layer reads. Nothing unless it computes
// one image from its first input by convolutions, pooling and elementwise operators. Its graphs
// then run unchanged on an image of another height.
std::optional<RowWindow> find_row_window(const LayerDefinition& layer);

// `inner` is the whole layer, or this rank's shard of its channels.
LayerPtr tiled_layer(LayerDefinition inner, TiledLayout layout);

}  // namespace millrace::internal
