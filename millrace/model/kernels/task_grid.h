// Runs a grid of tasks on threads. Task (stage, block) starts after (stage - 1, block) and
// (stage, block - 1).
#pragma once

#include <cstdint>
#include <functional>
#include <vector>

#include "millrace/model/kernels/threads.h"

namespace millrace::kernels {

struct GridTask {
  int64_t stage = 0;
  int64_t block = 0;
  int64_t thread = 0;  // 0 is the caller
};

// `tasks` lists the grid in an order in which one thread could run it, and each thread runs its own
// in that order. Rethrows the first exception once all threads have stopped. Throws Error(kTimeout)
// if a thread waits for `timeout_s` in which no task finishes.
//
// It uses `team` if that is large enough, and otherwise starts threads for the call. A team may run
// its parts one after another, so no task may then wait for a thread with a higher number.
void run_task_grid(const std::vector<GridTask>& tasks,
                   const std::function<void(const GridTask&)>& run, double timeout_s,
                   const Threads& team = {});

}  // namespace millrace::kernels
