// Tiles: the samples, tokens, image rows and image columns that the ranks of a group hold of one
// tensor, and the messages that turn one tiling into another.
#pragma once

#include <ATen/core/Tensor.h>

#include <vector>

#include "millrace/core/layer_split.h"
#include "millrace/model/layer.h"
#include "millrace/model/ops/token_share.h"

namespace millrace::internal {

// Images are [samples, channels, rows, columns]. Any other tensor counts as one row and one column.
// A tensor without a dimension of tokens counts as one token, so a sequence's first part has it.
struct TiledTensor {
  TensorSpec spec;  // of the whole
  int64_t token_dim = -1;
};

struct TensorTile {
  RowRange samples{};
  RowRange rows{};
  RowRange columns{};
  TokenShare tokens{};
  int64_t token_dim = -1;
  bool empty() const;
};

// The ranks of a tile's channels hold equal copies of it.
struct GroupTiles {
  LayerSplit split;  // a replicated tensor is one tile with a channel per rank
  std::vector<TensorTile> tiles;

  int index_of(int rank) const;        // -1 for a rank without a task
  TensorTile tile_of(int rank) const;  // empty for such a rank
};

// Of the context's samples and tokens.
TensorTile whole_tile(const TiledTensor& tensor, const LayerContext& context);
GroupTiles tiles_of(const LayerSplit& split, const TiledTensor& tensor,
                    const LayerContext& context);

// `spec` must have the tensor's true sizes, unless the tile is empty.
at::Tensor zero_tile(const TensorTile& tile, const TensorSpec& spec, at::Device device);
// The elements of `part` in a tensor that holds `held`: a view, unless their tokens differ. If both
// are the same, the tensor may have any shape.
at::Tensor tile_part(const at::Tensor& tensor, const TensorTile& held, const TensorTile& part);

// This rank's tile of `to`, given its tile of `from`; for an empty tile, a tensor without elements.
// Where tiles of `from` overlap, their values are added in order. All ranks call it; only the
// elements that another rank lacks are sent.
at::Tensor move_tiles(const at::Tensor& own, const GroupTiles& from, const GroupTiles& to,
                      const TensorSpec& spec, const LayerContext& context);

}  // namespace millrace::internal
