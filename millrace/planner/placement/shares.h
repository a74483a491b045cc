// Divides the work of a script's plan among the replicas of its stages: the samples of the batch,
// and the updates of the weights. Pure functions.
#pragma once

#include <cstdint>
#include <vector>

#include "millrace/planner/planner.h"

namespace millrace {

// Returns Plan::microbatch_sizes under which the copies of a placed pipeline end together. Empty if
// they would all be equal, or the plan has no such copies.
std::vector<int64_t> sizes_by_speed(const Plan& plan, const PlanRequest& request);

// Returns Plan::weight_owners. Each replica owns a run of its stage's layers, in proportion to its
// speed. With `script_owns`, only the ranks of the script's process own any.
std::vector<int> choose_owners(const Plan& plan, const PlanRequest& request, bool script_owns);

}  // namespace millrace
