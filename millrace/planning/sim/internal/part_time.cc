#include "millrace/planning/sim/internal/part_time.h"

#include <algorithm>
#include <cmath>

namespace millrace::internal {
namespace {

// A copy reads and writes each byte. Zeroing only writes it, and adding reads two.
constexpr double kCopiesToZero = 0.5;
constexpr double kCopiesToAdd = 1.5;

struct WindowCost {
  double input_reads = 1;  // the output rows that read one input row
  double edge_share = 0;   // of the output: what a tile computes beyond an inner edge, and cuts off
};

// Along dimension `dim` of a sample. A profile has neither stride nor padding, so they are
// estimated from the sizes.
WindowCost window_cost(const LayerProfile& layer, std::size_t dim, int64_t most, int64_t shared) {
  if (shared == 0 || layer.input_shape.size() != 3) {
    return {};
  }
  const auto halo = static_cast<double>(shared);
  const auto in = static_cast<double>(layer.input_shape[dim]);
  const auto out = static_cast<double>(most);
  const double stride = std::max(1.0, std::round((in - halo / 2) / out));
  const double padding = std::max(0.0, (out * stride + halo - in) / 2);
  return {1 + halo / stride, std::ceil(padding / stride) / out};
}

// The factor by which `degree` tiles compute more than their share.
double edge_growth(const WindowCost& window, int degree) {
  const int inner_edges = std::min(2, degree - 1);
  return std::min<double>(degree, 1 + degree * inner_edges * window.edge_share);
}

// Those of model/transforms/tiled_layer and of a shard's graphs.
PartTime part_copies(const LayerProfile& layer, const LayerPart& part) {
  const double tile_s_per_byte = part.share * part.copy_s_per_byte;
  PartTime time;
  if (part.shards > 1) {  // joins all channels, and cuts its own out of the gradient
    time.forward_s = part.gathered_bytes * tile_s_per_byte;
    time.input_gradient_s = time.forward_s / part.shards;
  }
  if ((part.rows > 1 && layer.tiles.halo_rows > 0) ||
      (part.columns > 1 && layer.tiles.halo_columns > 0)) {
    const double join_s = (kCopiesToZero + kCopiesToAdd) * part.input_bytes * tile_s_per_byte;
    const double cut_s = static_cast<double>(layer.output_bytes) * tile_s_per_byte;
    time.forward_s += join_s + cut_s;
    time.input_gradient_s += join_s + (kCopiesToZero + 1) * cut_s;
  }
  if (part.sums_weights) {
    time.weight_gradient_s = (kCopiesToZero + kCopiesToAdd) * part.copy_s_per_byte *
                             static_cast<double>(layer.parameter_bytes) / part.shards;
  }
  return time;
}

}  // namespace

double copy_s_per_byte(const Profile& profile) {
  double least = 0;
  const auto bound = [&least](double seconds, int64_t bytes) {
    if (seconds > 0 && bytes > 0) {
      const double own = seconds / static_cast<double>(bytes);
      least = least > 0 ? std::min(least, own) : own;
    }
  };
  for (const LayerProfile& layer : profile.layers) {
    if (layer.forward_flops > 0) {  // else its output may be a view
      bound(layer.forward_s, layer.output_bytes);
      bound(layer.update_s, layer.parameter_bytes);
    }
  }
  return least;
}

PartTime part_time(const LayerProfile& layer, const LayerPart& part) {
  const TileProfile& tiles = layer.tiles;
  const WindowCost window = window_cost(layer, 1, tiles.most_rows, tiles.halo_rows);
  const double growth =
      edge_growth(window, part.rows) *
      edge_growth(window_cost(layer, 2, tiles.most_columns, tiles.halo_columns), part.columns);
  const double share = std::min(1.0, part.share * growth);
  // Every shard goes through the tile's whole input, or its gradient, in each pass.
  const double repeated_s = window.input_reads * part.input_bytes * share * part.copy_s_per_byte;
  const auto of_pass = [&](double whole_s) {
    const double tile_s = whole_s * layer.time_factor(share);
    return (tile_s + (part.shards - 1) * std::min(tile_s, repeated_s)) / part.shards;
  };
  const PartTime copies = part_copies(layer, part);
  return {of_pass(layer.forward_s) + copies.forward_s,
          of_pass(layer.input_gradient_s) + copies.input_gradient_s,
          of_pass(layer.weight_gradient_s) + copies.weight_gradient_s};
}

}  // namespace millrace::internal
