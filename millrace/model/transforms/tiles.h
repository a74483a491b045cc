// Tiles: the ranges of samples and image rows that the ranks of a group hold of one tensor, and the
// messages that turn one tiling into another.
#pragma once

#include <ATen/core/Tensor.h>

#include <vector>

#include "millrace/core/layer_split.h"
#include "millrace/model/layer.h"

namespace millrace::internal {

// Images are [samples, channels, rows, columns]. Any other tensor counts as one row.
struct TensorTile {
  RowRange samples;
  RowRange rows;
  bool empty() const { return samples.end <= samples.begin || rows.end <= rows.begin; }
};

// The ranks of a tile's channels hold equal copies of it.
struct GroupTiles {
  LayerSplit split;  // a replicated tensor is one tile with a channel per rank
  std::vector<TensorTile> tiles;

  int index_of(int rank) const;        // -1 for a rank without a task
  TensorTile tile_of(int rank) const;  // empty for such a rank
};

int64_t image_rows(const TensorSpec& spec);

GroupTiles tiles_of(const LayerSplit& split, int64_t samples, const TensorSpec& spec, int parts);

// `spec` must have the tensor's true sizes.
at::Tensor zero_tile(const TensorTile& tile, const TensorSpec& spec, at::Device device);
// A view of `part` in a tensor that holds `held`. If both are the same, it may have any shape.
at::Tensor tile_view(const at::Tensor& tensor, const TensorTile& held, const TensorTile& part);

// This rank's tile of `to`, given its tile of `from`; for an empty tile, a tensor without elements.
// Where tiles of `from` overlap, their values are added in order. All ranks call it; only the
// elements that another rank lacks are sent.
at::Tensor move_tiles(const at::Tensor& own, const GroupTiles& from, const GroupTiles& to,
                      const TensorSpec& spec, const LayerContext& context);

}  // namespace millrace::internal
