#include "millrace/methods/tune/space.h"

#include <algorithm>
#include <cmath>
#include <utility>

#include "millrace/model/kernels/tuned.h"

namespace millrace::tune {
namespace {

using KnobValues = std::vector<int64_t>;

// Powers of two and their halfway points from `least` to `most`, until one covers the extent.
KnobValues block_sizes(int64_t least, int64_t most, double extent) {
  KnobValues sizes = {least};
  while (sizes.back() < most && static_cast<double>(sizes.back()) < extent) {
    sizes.push_back(sizes.back() % 3 == 0 ? sizes.back() / 3 * 4 : sizes.back() / 2 * 3);
  }
  return sizes;
}

KnobValues counts_between(int64_t least, int64_t most) {
  KnobValues counts;
  for (int64_t count = least; count <= most; ++count) {
    counts.push_back(count);
  }
  return counts;
}

}  // namespace

RegisterFile register_file(kernels::InstructionSet set) {
  if (set == kernels::InstructionSet::kAvx512) {
    return {16, 4, 4, 24};
  }
  return {set == kernels::InstructionSet::kAvx2 ? 8 : 4, 2, 3, 12};
}

ProductExtents product_extents(const KernelTask& task) {
  const auto real = [](int64_t count) { return static_cast<double>(std::max<int64_t>(count, 1)); };
  if (task.op == TunedOperator::kMatmul) {
    const kernels::ProductSize size = kernels::matmul_task(task).size;
    return {real(size.rows), real(size.columns), real(size.depth)};
  }
  const kernels::ConvShape s = kernels::conv_task(task).shape;
  const double pixels = real(s.batch) * real(s.height.out()) * real(s.width.out());
  const double in = real(s.in_channels);
  const double out = real(s.out_channels);
  const double taps = real(s.taps());
  return task.op == TunedOperator::kConvForward         ? ProductExtents{pixels, out, in * taps}
         : task.op == TunedOperator::kConvInputGradient ? ProductExtents{pixels, in, out * taps}
                                                        : ProductExtents{in * taps, out, pixels};
}

double winograd_tiles(const KernelTask& task) {
  const kernels::ConvShape s = kernels::conv_task(task).shape;
  const auto along = [&](const kernels::ConvAxis& axis) {
    const int64_t size = task.op == TunedOperator::kConvInputGradient ? axis.size : axis.out();
    return std::max(1.0, std::ceil(static_cast<double>(size) / (axis.kernel == 3 ? 4 : 2)));
  };
  return static_cast<double>(s.batch) * along(s.height) * along(s.width);
}

KernelKnobs default_knobs(const KernelTask& task) {
  return task.op == TunedOperator::kMatmul
             ? kernels::knobs_of(kernels::MatmulSchedule())
             : kernels::knobs_of(
                   kernels::with_schedule(kernels::conv_task(task), nullptr).schedule);
}

ScheduleSpace::ScheduleSpace(const KernelTask& task, kernels::InstructionSet set)
    : task_(task), registers_(register_file(set)) {
  if (task.op == TunedOperator::kMatmul) {
    add_matmul();
  } else {
    add_convolution();
  }
}

void ScheduleSpace::add_matmul() {
  const ProductExtents size = product_extents(task_);
  const bool always_packs = kernels::matmul_task(task_).left_transposed;
  add({{block_sizes(12, 4096, size.rows), block_sizes(16, 1024, size.columns),
        block_sizes(32, 2048, size.depth), counts_between(3, 6),
        counts_between(1, registers_.max_vectors), counts_between(0, always_packs ? 0 : 1),
        counts_between(0, 1), KnobValues{0}}});
}

void ScheduleSpace::add_convolution() {
  const kernels::ConvTask conv = kernels::conv_task(task_);
  const ProductExtents size = product_extents(task_);
  const double pixels = conv.pass == TunedOperator::kConvWeightGradient ? size.depth : size.rows;
  const kernels::ConvSchedule usual;
  add({{KnobValues{0}, block_sizes(24, 4096, pixels), block_sizes(16, 512, size.columns),
        block_sizes(16, 4096, size.depth), counts_between(1, registers_.max_vectors),
        counts_between(0, 1), KnobValues{usual.tile_block}, KnobValues{usual.filter_block}}});
  if (conv.allows_winograd) {
    const auto filters = static_cast<double>(conv.shape.in_channels * conv.shape.out_channels);
    add({{KnobValues{1}, KnobValues{usual.pixel_block}, KnobValues{usual.column_block},
          KnobValues{usual.depth_block}, KnobValues{0}, KnobValues{0},
          block_sizes(6, 1024, winograd_tiles(task_)), block_sizes(512, 65536, filters)}});
  }
}

void ScheduleSpace::add(KnobGrid grid) {
  grid.first = size_;
  for (const KnobValues& values : grid.values) {
    grid.size *= std::ssize(values);
  }
  size_ += grid.size;
  grids_.push_back(std::move(grid));
}

const ScheduleSpace::KnobGrid& ScheduleSpace::grid_of(int64_t index) const {
  MILLRACE_CHECK(index >= 0 && index < size_);
  return *std::ranges::find_if(
      grids_, [index](const KnobGrid& grid) { return index < grid.first + grid.size; });
}

KernelKnobs ScheduleSpace::at(int64_t index) const {
  const KnobGrid& grid = grid_of(index);
  KernelKnobs knobs{};
  index -= grid.first;
  for (std::size_t k = 0; k < knobs.size(); ++k) {
    knobs[k] = grid.values[k][index % std::ssize(grid.values[k])];
    index /= std::ssize(grid.values[k]);
  }
  return knobs;
}

int64_t ScheduleSpace::draw(RandomStream& random) const {
  const KnobGrid& grid = grids_[grids_.size() > 1 ? random.below(std::ssize(grids_)) : 0];
  return grid.first + random.below(grid.size);
}

int64_t ScheduleSpace::neighbour(int64_t index, RandomStream& random) const {
  const KnobGrid& grid = grid_of(index);
  std::vector<std::pair<int64_t, int64_t>> movable;  // a knob's stride and number of values
  int64_t next_stride = 1;
  for (const KnobValues& values : grid.values) {
    if (values.size() > 1) {
      movable.emplace_back(next_stride, std::ssize(values));
    }
    next_stride *= std::ssize(values);
  }
  const int64_t move = random.below(std::ssize(movable) + (grids_.size() > 1 ? 1 : 0));
  if (move == std::ssize(movable)) {
    return (grid.first + grid.size + random.below(size_ - grid.size)) % size_;
  }
  const auto [stride, count] = movable[move];
  const int64_t before = (index - grid.first) / stride % count;
  return index + ((before + 1 + random.below(count - 1)) % count - before) * stride;
}

int64_t ScheduleSpace::crossover(int64_t first, int64_t second, RandomStream& random) const {
  const KnobGrid& grid = grid_of(first);
  if (&grid != &grid_of(second)) {
    return first;
  }
  int64_t stride = 1;
  for (int64_t k = random.below(std::ssize(grid.values)) - 1; k >= 0; --k) {
    stride *= std::ssize(grid.values[k]);
  }
  return second - (second - grid.first) % stride + (first - grid.first) % stride;
}

}  // namespace millrace::tune
