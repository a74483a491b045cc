// Fits a step's balanced microbatches (balancing.h) to the ranks that run them. A large sample
// leaves them unequal, so it matters which replica gets each, and in which order. This is our
// addition to DFLOP. Pure functions.
#pragma once

#include <cstddef>
#include <cstdint>
#include <vector>

#include "millrace/core/schedule.h"
#include "millrace/methods/dflop/balancing.h"

namespace millrace {

struct StepLayout {
  int64_t microbatches = 1;  // of all replicas
  bool pipelined = false;
  // The microbatches of each replica, ascending, in the stage that has the most replicas.
  std::vector<std::vector<std::size_t>> replicas{};
};

// Of the first step in the action lists of a schedule with a flush, lowered or not.
StepLayout step_layout(const ActionLists& ranks, int64_t microbatches);

Assignment assign_step(std::vector<SampleLoad> loads, const StepLayout& layout);

}  // namespace millrace
