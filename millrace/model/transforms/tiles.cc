#include "millrace/model/transforms/tiles.h"

#include <ATen/ops/cat.h>
#include <ATen/ops/zeros.h>

#include <algorithm>
#include <array>
#include <utility>

namespace millrace::internal {
namespace {

// The ranges of a tile that are consecutive in its tensor, with their dimensions.
constexpr std::array<std::pair<RowRange TensorTile::*, int64_t>, 3> kTileRanges = {
    {{&TensorTile::samples, 0}, {&TensorTile::rows, 2}, {&TensorTile::columns, 3}}};

int64_t range_size(RowRange range) { return range.end - range.begin; }

RowRange common_range(RowRange a, RowRange b) {
  return {std::max(a.begin, b.begin), std::min(a.end, b.end)};
}

TensorTile common_tile(const TensorTile& a, const TensorTile& b) {
  TensorTile common = a;
  for (const auto& [range, dim] : kTileRanges) {
    common.*range = common_range(a.*range, b.*range);
  }
  common.tokens.pairs = common_range(a.tokens.pairs, b.tokens.pairs);
  return common;
}

bool is_same_range(RowRange a, RowRange b) { return a.begin == b.begin && a.end == b.end; }

bool is_same_tile(const TensorTile& a, const TensorTile& b) {
  return is_same_range(a.samples, b.samples) && is_same_range(a.rows, b.rows) &&
         is_same_range(a.columns, b.columns) && is_same_range(a.tokens.pairs, b.tokens.pairs);
}

// One view of `part` in a tensor that holds `held`, or those of its earlier and its later tokens.
Tensors tile_views(const at::Tensor& tensor, const TensorTile& held, const TensorTile& part) {
  at::Tensor view = tensor;
  for (const auto& [range, dim] : kTileRanges) {
    if (!is_same_range(held.*range, part.*range)) {
      view = view.narrow(dim, (part.*range).begin - (held.*range).begin, range_size(part.*range));
    }
  }
  if (is_same_range(held.tokens.pairs, part.tokens.pairs)) {
    return {view};
  }
  const auto [earlier, later] = part.tokens.ranges();
  const int64_t outer = earlier.begin - held.tokens.pairs.begin;  // at either end
  return {view.narrow(held.token_dim, outer, range_size(earlier)),
          view.narrow(held.token_dim, held.tokens.size() - outer - range_size(later),
                      range_size(later))};
}

// The rank from which `receiver` takes a tile. The cost model of layer splits assumes the same.
int tile_source(const GroupTiles& from, int tile, int receiver) {
  const int copies = from.split.channels;
  return from.index_of(receiver) == tile ? receiver
                                         : from.split.rank_of(tile * copies + receiver % copies);
}

using TilePieces = std::vector<std::pair<TensorTile, at::Tensor>>;

// Sizes come from the pieces, since those of a converted model may change between steps.
at::Tensor join_tile_pieces(const TilePieces& pieces, const TensorTile& tile) {
  const auto& [first, values] = pieces.front();
  if (pieces.size() == 1 && is_same_tile(first, tile)) {
    return values;
  }
  std::vector<int64_t> shape = values.sizes().vec();
  for (const auto& [range, dim] : kTileRanges) {
    if (!is_same_range(first.*range, tile.*range)) {
      shape.at(dim) = range_size(tile.*range);
    }
  }
  if (tile.token_dim >= 0) {
    shape.at(tile.token_dim) = tile.tokens.size();
  }
  at::Tensor result = at::zeros(shape, values.options());
  for (const auto& [place, piece] : pieces) {
    const Tensors views = tile_views(result, tile, place);
    if (views.size() == 1) {
      views.front().add_(piece);
      continue;
    }
    const int64_t earlier = range_size(place.tokens.pairs);
    views.front().add_(piece.slice(tile.token_dim, 0, earlier));
    views.back().add_(piece.slice(tile.token_dim, earlier));
  }
  return result;
}

}  // namespace

bool TensorTile::empty() const {
  return std::min({range_size(samples), range_size(rows), range_size(columns),
                   range_size(tokens.pairs)}) <= 0;
}

int GroupTiles::index_of(int rank) const {
  const int task = split.task_of(rank);
  return task < 0 ? -1 : task / split.channels;
}

TensorTile GroupTiles::tile_of(int rank) const {
  const int index = index_of(rank);
  return index < 0 ? TensorTile{} : tiles[index];
}

TensorTile whole_tile(const TiledTensor& tensor, const LayerContext& context) {
  const std::vector<int64_t>& shape = tensor.spec.sample_shape;
  const auto image_range = [&shape](std::size_t dim) {
    return RowRange{0, shape.size() == 3 ? std::max<int64_t>(1, shape[dim]) : 1};
  };
  return {{0, context.samples},
          image_range(1),
          image_range(2),
          token_share(tensor.token_dim < 0 ? 1 : context.tokens, 0, 1),
          tensor.token_dim};
}

GroupTiles tiles_of(const LayerSplit& split, const TiledTensor& tensor,
                    const LayerContext& context) {
  GroupTiles group{split, {}};
  if (split.is_replicated()) {
    group.split.channels = context.peers->parts();
  }
  const TensorTile whole = whole_tile(tensor, context);
  for (int tile = 0; tile < split.tiles(); ++tile) {
    const int image = tile / split.columns / split.rows;
    group.tiles.push_back(
        {rows_of_part(whole.samples.end, image / split.sequence, split.samples),
         rows_of_part(whole.rows.end, tile / split.columns % split.rows, split.rows),
         rows_of_part(whole.columns.end, tile % split.columns, split.columns),
         token_share(whole.tokens.length, image % split.sequence, split.sequence),
         tensor.token_dim});
  }
  return group;
}

at::Tensor zero_tile(const TensorTile& tile, const TensorSpec& spec, at::Device device) {
  std::vector<int64_t> shape = {tile.empty() ? 0 : range_size(tile.samples)};
  for (const int64_t size : spec.sample_shape) {
    shape.push_back(size);
  }
  if (shape.size() == 4) {
    shape[2] = range_size(tile.rows);
    shape[3] = range_size(tile.columns);
  }
  return at::zeros(shape, at::TensorOptions().dtype(spec.dtype).device(device));
}

at::Tensor tile_part(const at::Tensor& tensor, const TensorTile& held, const TensorTile& part) {
  const Tensors views = tile_views(tensor, held, part);
  return views.size() == 1 ? views.front() : at::cat(views, held.token_dim);
}

at::Tensor move_tiles(const at::Tensor& own, const GroupTiles& from, const GroupTiles& to,
                      const TensorSpec& spec, const LayerContext& context) {
  const int self = context.peers->part();
  const TensorTile held = from.tile_of(self);
  const TensorTile wanted = to.tile_of(self);
  Tensors outgoing(static_cast<std::size_t>(context.peers->parts()));
  for (int rank = 0; rank < std::ssize(outgoing); ++rank) {
    const TensorTile sent = common_tile(held, to.tile_of(rank));
    if (!sent.empty() && tile_source(from, from.index_of(self), rank) == self) {
      // Copies of a tile need one memory format, or their ranks would round differently.
      const bool stays = rank == self && is_same_tile(held, sent) && to.split.channels == 1;
      outgoing[rank] = stays ? own : tile_part(own, held, sent).contiguous();
    }
  }
  std::vector<bool> incoming(outgoing.size());
  std::vector<int> sources;
  for (int tile = 0; tile < std::ssize(from.tiles); ++tile) {
    if (!common_tile(from.tiles[tile], wanted).empty()) {
      sources.push_back(tile_source(from, tile, self));
      incoming[sources.back()] = true;
    }
  }
  const Tensors received = context.peers->exchange(outgoing, incoming, context.device());
  TilePieces pieces;
  for (const int source : sources) {
    pieces.emplace_back(common_tile(from.tile_of(source), wanted), received[source]);
  }
  return pieces.empty() ? zero_tile(wanted, spec, context.device())
                        : join_tile_pieces(pieces, wanted);
}

}  // namespace millrace::internal
