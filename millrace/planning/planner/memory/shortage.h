// What to tell the user when no plan fits in memory.
#pragma once

#include <string>
#include <vector>

#include "millrace/base/error.h"
#include "millrace/planning/planner/planner.h"

namespace millrace::internal {

// `stages = 2, replicas = 2, microbatches = 4, shard = "zero-1", recompute = "none"`
std::string memory_settings(const Plan& plan);

// `smallest`, with its memory, is the result of a failed MemorySearch with the other arguments. The
// error gives its size, and what would fit with other settings or more workers.
Error nothing_fits(const Plan& smallest, const PlanRequest& request, const std::vector<Plan>& seeds,
                   bool moves_layers);

}  // namespace millrace::internal
