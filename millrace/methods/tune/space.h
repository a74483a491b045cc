// The schedules that a search may try for one task, numbered from 0.
#pragma once

#include <array>
#include <cstdint>
#include <vector>

#include "millrace/base/random.h"
#include "millrace/core/kernel_choices.h"
#include "millrace/model/kernels/kernel.h"

namespace millrace::tune {

// Successive draws under one key.
class RandomStream {
 public:
  explicit RandomStream(const RandomKey& key) : key_(key) {}
  int64_t below(int64_t bound) { return static_cast<int64_t>(key_.below(counter_++, bound)); }
  double uniform() { return key_.uniform(counter_++); }

 private:
  RandomKey key_;
  uint64_t counter_ = 0;
};

// The vector registers of an instruction set, as kernels/simd/tile uses them.
struct RegisterFile {
  int64_t lanes;
  int64_t default_vectors;  // in a row of a tile
  int64_t max_vectors;
  int64_t accumulators;
};
RegisterFile register_file(kernels::InstructionSet set);

// One grid of knob values per algorithm. A knob keeps its default where the algorithm does not read
// it, and has only one block size that covers the whole extent.
class ScheduleSpace {
 public:
  ScheduleSpace(const KernelTask& task, kernels::InstructionSet set);

  const KernelTask& task() const { return task_; }
  const RegisterFile& registers() const { return registers_; }
  int64_t size() const { return size_; }
  KernelKnobs at(int64_t index) const;

  // Every algorithm is equally likely, however few schedules it has.
  int64_t draw(RandomStream& random) const;
  // Another value of one knob. Another algorithm comes with random values of its own knobs.
  int64_t neighbour(int64_t index, RandomStream& random) const;
  // The knobs of `first` up to a random one, then those of `second`, if they share the algorithm.
  int64_t crossover(int64_t first, int64_t second, RandomStream& random) const;

 private:
  struct KnobGrid {
    std::array<std::vector<int64_t>, std::tuple_size_v<KernelKnobs>> values;
    int64_t first = 0;  // index; from there, knob 0 varies fastest
    int64_t size = 1;
  };

  void add_matmul();
  void add_convolution();
  void add(KnobGrid grid);
  const KnobGrid& grid_of(int64_t index) const;

  KernelTask task_;
  RegisterFile registers_;
  std::vector<KnobGrid> grids_;
  int64_t size_ = 0;
};

// The matrix product that a task amounts to; for a convolution, under the direct method.
struct ProductExtents {
  double rows;
  double columns;
  double depth;
  double flops() const { return 2 * rows * columns * depth; }
};
ProductExtents product_extents(const KernelTask& task);
double winograd_tiles(const KernelTask& task);  // in the whole batch

// What training runs without tuning, where it runs Millrace's kernel.
KernelKnobs default_knobs(const KernelTask& task);

}  // namespace millrace::tune
