#include "millrace/model/transforms/tiles.h"

#include <ATen/ops/zeros.h>

#include <algorithm>
#include <utility>

namespace millrace::internal {
namespace {

RowRange common_range(RowRange a, RowRange b) {
  return {std::max(a.begin, b.begin), std::min(a.end, b.end)};
}

TensorTile common_tile(const TensorTile& a, const TensorTile& b) {
  return {common_range(a.samples, b.samples), common_range(a.rows, b.rows)};
}

bool is_same_range(RowRange a, RowRange b) { return a.begin == b.begin && a.end == b.end; }

bool is_same_tile(const TensorTile& a, const TensorTile& b) {
  return is_same_range(a.samples, b.samples) && is_same_range(a.rows, b.rows);
}

// The rank from which `receiver` takes a tile. sim/soap/task_graph assumes the same.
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
  if (!is_same_range(first.samples, tile.samples)) {
    shape.at(0) = tile.samples.end - tile.samples.begin;
  }
  if (!is_same_range(first.rows, tile.rows)) {
    shape.at(2) = tile.rows.end - tile.rows.begin;
  }
  at::Tensor result = at::zeros(shape, values.options());
  for (const auto& [place, piece] : pieces) {
    tile_view(result, tile, place).add_(piece);
  }
  return result;
}

}  // namespace

int GroupTiles::index_of(int rank) const {
  const int task = split.task_of(rank);
  return task < 0 ? -1 : task / split.channels;
}

TensorTile GroupTiles::tile_of(int rank) const {
  const int index = index_of(rank);
  return index < 0 ? TensorTile{} : tiles[index];
}

int64_t image_rows(const TensorSpec& spec) {
  return spec.sample_shape.size() == 3 ? std::max<int64_t>(1, spec.sample_shape[1]) : 1;
}

GroupTiles tiles_of(const LayerSplit& split, int64_t samples, const TensorSpec& spec, int parts) {
  GroupTiles group{split, {}};
  if (split.is_replicated()) {
    group.split.channels = parts;
  }
  for (int tile = 0; tile < split.tiles(); ++tile) {
    group.tiles.push_back({rows_of_part(samples, tile / split.rows, split.samples),
                           rows_of_part(image_rows(spec), tile % split.rows, split.rows)});
  }
  return group;
}

at::Tensor zero_tile(const TensorTile& tile, const TensorSpec& spec, at::Device device) {
  std::vector<int64_t> shape = {tile.samples.end - tile.samples.begin};
  for (const int64_t size : spec.sample_shape) {
    shape.push_back(size);
  }
  if (shape.size() == 4) {
    shape[2] = tile.rows.end - tile.rows.begin;
  }
  return at::zeros(shape, at::TensorOptions().dtype(spec.dtype).device(device));
}

at::Tensor tile_view(const at::Tensor& tensor, const TensorTile& held, const TensorTile& part) {
  at::Tensor view = tensor;
  if (!is_same_range(held.samples, part.samples)) {
    view = view.narrow(0, part.samples.begin - held.samples.begin,
                       part.samples.end - part.samples.begin);
  }
  if (!is_same_range(held.rows, part.rows)) {
    view = view.narrow(2, part.rows.begin - held.rows.begin, part.rows.end - part.rows.begin);
  }
  return view;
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
      outgoing[rank] = stays ? own : tile_view(own, held, sent).contiguous();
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
