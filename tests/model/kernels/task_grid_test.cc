#include "millrace/model/kernels/task_grid.h"

#include <gtest/gtest.h>

#include <array>
#include <stdexcept>
#include <thread>

#include "millrace/base/error.h"

namespace millrace::kernels {
namespace {

constexpr double kGridTimeoutS = 60;

// Each stage has its own thread.
std::vector<GridTask> grid_of(int64_t stages, int64_t blocks) {
  std::vector<GridTask> tasks;
  for (int64_t i = 0; i < stages * blocks; ++i) {
    tasks.push_back({i / blocks, i % blocks, i / blocks});
  }
  return tasks;
}

TEST(TaskGrid, ATaskSeesBothPredecessorsFromItsOwnThread) {
  std::array<std::array<int64_t, 31>, 4> paths = {};  // from the corner; row and column 0 are empty
  paths[0][1] = 1;
  std::array<std::thread::id, 3> threads;
  const auto run = [&](const GridTask& task) {
    paths[task.stage + 1][task.block + 1] =
        paths[task.stage][task.block + 1] + paths[task.stage + 1][task.block];
    threads[task.stage] = std::this_thread::get_id();
  };
  run_task_grid(grid_of(3, 30), run, kGridTimeoutS);
  EXPECT_EQ(paths[3][30], 31 * 30 / 2);
  EXPECT_EQ(threads[0], std::this_thread::get_id());
  EXPECT_NE(threads[1], threads[0]);
  EXPECT_NE(threads[2], threads[0]);
}

TEST(TaskGrid, AnExceptionEndsTheWaitsAndReachesTheCaller) {
  const auto run = [](const GridTask& task) {
    EXPECT_LT(task.stage, 2);
    if (task.stage == 1) {
      throw std::range_error("stage 1");
    }
  };
  EXPECT_THROW(run_task_grid(grid_of(3, 4), run, kGridTimeoutS), std::range_error);
}

TEST(TaskGrid, AWaitForAMissingTaskTimesOut) {
  try {
    run_task_grid(
        {{.stage = 1}}, [](const GridTask&) { ADD_FAILURE(); }, 0.01);
    ADD_FAILURE() << "no error";
  } catch (const Error& error) {
    EXPECT_EQ(error.code(), ErrorCode::kTimeout);
  }
}

}  // namespace
}  // namespace millrace::kernels
