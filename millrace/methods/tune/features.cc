// The loop context and context relation features of AutoTVM, appendix A.2. Every kernel is a
// blocked matrix product: three loops over blocks, two over register tiles, and one over the depth.
#include "millrace/methods/tune/features.h"

#include <algorithm>
#include <cmath>

#include "millrace/model/kernels/tuned.h"

namespace millrace::tune {
namespace {

enum NestAxis { kRows, kColumns, kDepth };
using NestExtents = std::array<double, 3>;  // by axis

struct LoopNest {
  NestExtents whole;
  NestExtents block;
  std::array<NestAxis, 3> block_order;  // outermost first
  int64_t tile_rows;
  int64_t tile_vectors;       // 0: the default
  std::array<bool, 5> flags;  // Winograd, packs left, prefetches, left and right transposed
};

LoopNest matmul_nest(const KernelTask& task, const kernels::MatmulSchedule& s) {
  const ProductExtents size = product_extents(task);
  const kernels::MatmulTask layout = kernels::matmul_task(task);
  return {{size.rows, size.columns, size.depth},
          {static_cast<double>(s.row_block), static_cast<double>(s.column_block),
           static_cast<double>(s.depth_block)},
          {kRows, kDepth, kColumns},
          s.tile_rows,
          s.tile_vectors,
          {false, s.packs_left || layout.left_transposed, s.prefetches, layout.left_transposed,
           layout.right_transposed}};
}

LoopNest direct_nest(const KernelTask& task, const kernels::ConvSchedule& s) {
  const ProductExtents size = product_extents(task);
  const auto pixels = static_cast<double>(s.pixel_block);
  LoopNest nest{
      {size.rows, size.columns, size.depth},
      {pixels, static_cast<double>(s.column_block), static_cast<double>(s.depth_block)},
      {kRows, s.depth_outermost ? kDepth : kColumns, s.depth_outermost ? kColumns : kDepth},
      6,
      s.tile_vectors,
      {}};
  if (task.op == TunedOperator::kConvWeightGradient) {  // its pixels are the depth
    nest.block[kRows] = size.rows;
    nest.block[kDepth] = std::min(nest.block[kDepth], pixels);
  }
  return nest;
}

// One of its 36 products.
LoopNest winograd_nest(const KernelTask& task, const kernels::ConvSchedule& s) {
  const kernels::ConvShape shape = kernels::conv_task(task).shape;
  const bool flipped = task.op == TunedOperator::kConvInputGradient;
  const auto in = static_cast<double>(flipped ? shape.out_channels : shape.in_channels);
  const auto out = static_cast<double>(flipped ? shape.in_channels : shape.out_channels);
  const double tiles = winograd_tiles(task);
  const auto block = static_cast<double>(s.tile_block);
  const double channels = std::ceil(static_cast<double>(s.filter_block) / in);
  if (task.op == TunedOperator::kConvWeightGradient) {
    return {{in, out, tiles}, {in, channels, 2 * block}, {kDepth, kColumns, kRows}, 6, 0, {true}};
  }
  return {{tiles, out, in}, {block, channels, in}, {kRows, kColumns, kDepth}, 6, 0, {true}};
}

LoopNest nest_of(const KernelTask& task, const KernelKnobs& knobs) {
  if (task.op == TunedOperator::kMatmul) {
    return matmul_nest(task, kernels::matmul_schedule(knobs));
  }
  const kernels::ConvSchedule schedule = kernels::conv_schedule(knobs);
  return schedule.winograd ? winograd_nest(task, schedule) : direct_nest(task, schedule);
}

// What one iteration of each loop covers, outermost first, after the whole product.
std::vector<NestExtents> loop_levels(const LoopNest& nest, const RegisterFile& registers) {
  const int64_t vectors = nest.tile_vectors == 0
                              ? registers.default_vectors
                              : std::min(nest.tile_vectors, registers.max_vectors);
  const auto width = static_cast<double>(vectors * registers.lanes);
  std::vector<NestExtents> levels = {nest.whole};
  const auto narrow = [&levels](NestAxis axis, double extent) {
    NestExtents inner = levels.back();
    inner[axis] = std::min(inner[axis], extent);
    levels.push_back(inner);
  };
  for (const NestAxis axis : nest.block_order) {
    const double even =
        std::ceil(nest.whole[axis] / std::ceil(nest.whole[axis] / nest.block[axis]));
    narrow(axis, axis == kColumns ? std::ceil(even / width) * width : even);
  }
  narrow(kRows, static_cast<double>(std::min(nest.tile_rows, registers.accumulators / vectors)));
  narrow(kColumns, width);
  narrow(kDepth, 1);
  return levels;
}

double volume_of(const NestExtents& extents) {
  return extents[kRows] * extents[kColumns] * extents[kDepth];
}

// Each of the three matrices lacks one axis, whose extent is the reuse of its elements.
double touched_elements(const NestExtents& extents, NestAxis lacked) {
  return volume_of(extents) / extents[lacked];
}

void add_loop_features(const std::vector<NestExtents>& levels, std::vector<float>& features) {
  const auto add = [&](double value) { features.push_back(static_cast<float>(std::log2(value))); };
  for (std::size_t l = 1; l < levels.size(); ++l) {
    add(volume_of(levels[l - 1]) / volume_of(levels[l]));  // iterations
    add(volume_of(levels[l]));
    for (const NestAxis lacked : {kRows, kColumns, kDepth}) {
      add(touched_elements(levels[l], lacked));
      add(levels[l][lacked]);
    }
  }
}

// Per matrix and capacity, the most reuse in a loop whose part of the matrix fits.
void add_relation_features(const std::vector<NestExtents>& levels, std::vector<float>& features) {
  for (const NestAxis lacked : {kRows, kColumns, kDepth}) {
    for (int exponent = 9; exponent <= 19; exponent += 2) {
      double reuse = 1;
      for (const NestExtents& level : levels) {
        if (touched_elements(level, lacked) <= std::exp2(exponent)) {
          reuse = std::max(reuse, level[lacked]);
        }
      }
      features.push_back(static_cast<float>(std::log2(reuse)));
    }
  }
}

}  // namespace

std::vector<float> schedule_features(const KernelTask& task, const KernelKnobs& knobs,
                                     const RegisterFile& registers) {
  const LoopNest nest = nest_of(task, knobs);
  const std::vector<NestExtents> levels = loop_levels(nest, registers);
  std::vector<float> features(nest.flags.begin(), nest.flags.end());
  features.push_back(static_cast<float>(task.op));
  // The shares of a block's register tiles that are filled.
  for (const NestAxis axis : {kRows, kColumns}) {
    const double tiles = levels[nest.block_order.size()][axis] / levels.back()[axis];
    features.push_back(static_cast<float>(tiles / std::ceil(tiles)));
  }
  add_loop_features(levels, features);
  add_relation_features(levels, features);
  return features;
}

}  // namespace millrace::tune
