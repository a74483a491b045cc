// Divides the work of a script's plan among the replicas of its stages: the samples of the batch,
// and the updates of the weights. Pure functions.
#pragma once

#include <cstdint>
#include <vector>

#include "millrace/planning/planner/placement/candidate.h"

namespace millrace {

// Returns Plan::microbatch_sizes under which the copies of a placed pipeline end together, or else
// the replicas of the most replicated stage. Empty if they would all be equal.
std::vector<int64_t> sizes_by_speed(const Plan& plan, const PlanRequest& request);

// Sets the owners, and slices the weights that are too large to balance them, if there are any. The
// slices even out the links' loads, of which the inputs are a part.
void slice_large_weights(Plan& plan, const PlanRequest& request);

// Returns Plan::weight_owners. Each owner gets a run of its stage's layers, in proportion to its
// speed.
std::vector<int> choose_owners(const Plan& plan, const PlanRequest& request, WeightOwners owners);

}  // namespace millrace
