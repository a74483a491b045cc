#include "millrace/methods/accelerator/systolic_array.h"

#include <gtest/gtest.h>

#include <vector>

#include "millrace/base/error.h"
#include "millrace/methods/accelerator/layer_tasks.h"

namespace millrace::accelerator {
namespace {

// Moves operands through the cells of one full tile, until each cell has multiplied k pairs.
int64_t stepped_tile_cycles(int rows, int columns, int k) {
  constexpr int kNothing = -1;
  using Cells = std::vector<std::vector<int>>;
  Cells a(rows, std::vector<int>(columns, kNothing));  // the index in k of what a cell holds
  Cells b = a;
  int cycle = 0;
  const auto entering = [&](int lane) {
    return cycle >= lane && cycle - lane < k ? cycle - lane : kNothing;
  };
  for (int missing = rows * columns * k; missing > 0 && cycle < 1000; ++cycle) {
    for (int i = rows - 1; i >= 0; --i) {
      for (int j = columns - 1; j >= 0; --j) {
        a[i][j] = j == 0 ? entering(i) : a[i][j - 1];
        b[i][j] = i == 0 ? entering(j) : b[i - 1][j];
        missing -= a[i][j] != kNothing && a[i][j] == b[i][j] ? 1 : 0;
      }
    }
  }
  return cycle;
}

TEST(SystolicArray, ATileTakesTheCyclesOfASteppedArray) {
  for (const int rows : {1, 2, 5}) {
    for (const int columns : {1, 3, 4}) {
      for (const int k : {1, 2, 9}) {
        const SystolicArray array{rows, columns};
        const int64_t tile = stepped_tile_cycles(rows, columns, k);
        EXPECT_EQ(array.cycles({rows, columns, k}), tile);
        EXPECT_EQ(array.cycles({2 * rows + 1, 2 * columns, k}), 6 * tile);
      }
    }
  }
}

TEST(SystolicArray, EveryTileReadsItsOperands) {
  // 3 x 2 tiles: A [5, 8] is read twice at one bit per element, and B [8, 6] three times.
  const SystolicArray array{2, 4};
  EXPECT_EQ(array.memory_bytes({5, 6, 8, 0.125}), 2 * 5 + 3 * 48 * 4 + 30 * 4);
}

TEST(LayerTasks, OfAConvolution) {
  // 3 x 3, from 2 to 4 channels, 16 positions. One cell takes one cycle per multiplication.
  const LayerShape layer{.name = "conv",
                         .input = {2, 4, 4},
                         .output = {4, 4, 4},
                         .vertical = {3, 1, 1},
                         .horizontal = {3, 1, 1},
                         .takes_spikes = true};
  const std::vector<LayerTasks> tasks = layer_tasks({layer, layer}, 5, {1, 1});
  constexpr int kProducts = 5 * 16 * 18 * 4;
  EXPECT_EQ(tasks[0].error_cycles, 0);
  EXPECT_EQ(tasks[1].forward_cycles, kProducts);
  EXPECT_EQ(tasks[1].error_cycles, kProducts);
  EXPECT_EQ(tasks[1].weight_gradient_cycles, kProducts);
  EXPECT_EQ(tasks[1].input_bytes, 20);
  EXPECT_EQ(tasks[1].input_gradient_bytes, 5 * 32 * 4);
  EXPECT_EQ(tasks[1].output_gradient_bytes, 5 * 16 * 4 * 4);
  EXPECT_EQ(tasks[1].weight_bytes, 18 * 4 * 4);
  EXPECT_THROW(layer_tasks({layer}, int64_t{1} << 60, {1, 1}), Error);
}

}  // namespace
}  // namespace millrace::accelerator
