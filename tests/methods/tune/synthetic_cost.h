// A deterministic stand-in for measurements, and the tasks that the tests search.
#pragma once

#include <algorithm>
#include <cmath>

#include "millrace/methods/tune/search.h"
#include "millrace/model/kernels/tuned.h"

namespace millrace::tune {

inline KernelTask product(int64_t rows, int64_t columns, int64_t depth) {
  return kernels::kernel_task(kernels::MatmulTask{{rows, columns, depth}});
}

inline KernelTask convolution(TunedOperator pass, int64_t batch, int64_t in, int64_t out,
                              const kernels::ConvAxis& axis) {
  return kernels::kernel_task(kernels::ConvTask{pass, {batch, in, out, axis, axis}, true});
}

inline ScheduleSpace avx2_space(const KernelTask& task) {
  return {task, kernels::InstructionSet::kAvx2};
}

// A processor with two cache levels. Small blocks repeat packing and writes, large ones spill, and
// small register tiles leave it waiting. Each schedule has its own noise of up to 1%.
inline ScheduleCost synthetic_cost(const KernelTask& task) {
  return [size = kernels::matmul_task(task).size](const KernelKnobs& knobs) {
    const kernels::MatmulSchedule s = kernels::matmul_schedule(knobs);
    const auto rows = static_cast<double>(std::min(s.row_block, size.rows));
    const auto columns = static_cast<double>(std::min(s.column_block, size.columns));
    const auto depth = static_cast<double>(std::min(s.depth_block, size.depth));
    const auto vectors = static_cast<double>(s.tile_vectors);
    const double tile_rows = std::min(static_cast<double>(s.tile_rows), 12 / vectors);
    const auto spill = [](double floats, double capacity) {
      return std::max(0.0, std::log2(floats / capacity));
    };
    RandomKey noise(0);
    for (const int64_t knob : knobs) {
      noise = noise.with(static_cast<uint64_t>(knob));
    }
    return (0.6 + 4.8 / (tile_rows * vectors)) * (1 + 24 / rows + 16 / columns + 32 / depth) *
           (1 + 0.3 * spill(depth * vectors * 8, 4096) + 0.3 * spill(depth * columns, 32768) +
            0.2 * spill(rows * depth, 65536)) *
           (s.packs_left ? 1.08 : 1) * (s.prefetches ? 1 : 1.06) * (1 + 0.01 * noise.uniform(0));
  };
}

}  // namespace millrace::tune
