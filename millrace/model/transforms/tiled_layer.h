// A layer that computes only this rank's tile of its outputs, or nothing. The
// weight-gradient pass all-reduces among the ranks that hold the same weights.
#pragma once

#include <optional>
#include <vector>

#include "millrace/core/layer_split.h"
#include "millrace/model/exec/graph_layer.h"
#include "millrace/model/transforms/tiles.h"

namespace millrace::internal {

struct TiledInput {
  TiledTensor tensor;
  LayerSplit held;          // how it arrives
  bool has_samples = true;  // else every tile reads all of it
  bool has_rows = true;     // else every tile reads all rows and columns of its samples
  bool has_gradient = true;
};

struct TiledLayout {
  LayerSplit split;
  RowWindow rows;     // if they are split
  RowWindow columns;  // likewise
  std::vector<TiledInput> inputs;
  std::vector<TiledTensor> outputs;
  LayerSplit held;            // how the outputs are returned: as `split`, or replicated
  bool is_converted = false;  // its last input is then the symbols, of which the first is B
  bool sums_outputs = false;  // each tile returns its share of the loss
  // Of replicated outputs with tokens, only the group's first rank returns more than an empty
  // tensor. Every rank is given their whole gradients.
  bool returns_tokens_once = false;
  bool all_hold_weights = true;
  bool holds_weights = true;  // this rank
};

enum class ImageAxis { kRows, kColumns };

// Finds the input rows that each output row of a converted layer reads, or likewise the columns.
// Nothing unless it computes one image from its first input by convolutions, pooling and
// elementwise operators. Its graphs then run unchanged on an image of another size.
std::optional<RowWindow> find_row_window(const LayerDefinition& layer, ImageAxis axis);

// `inner` is the whole layer, this rank's shard of its channels, or its SequenceLayer::part.
LayerPtr tiled_layer(LayerDefinition inner, TiledLayout layout);

}  // namespace millrace::internal
