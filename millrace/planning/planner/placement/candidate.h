// The candidates of a placement, whose layers have their ranks. Pure functions.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "millrace/planning/planner/ranking.h"

namespace millrace {

using RankGroups = std::vector<std::vector<int>>;

// Returns a plan with one stage for each run of layers that have the same ranks. A `streamed` layer
// starts a stage too. Both are by layer, and `streamed` may be empty. If no schedule could run
// these groups, each layer gets the first of its ranks.
Plan plan_with_groups(const std::vector<std::string>& layers, const RankGroups& groups, int workers,
                      const std::vector<bool>& streamed = {});
Plan plan_with_ranks(const std::vector<std::string>& layers, const std::vector<int>& ranks,
                     int workers, const std::vector<bool>& streamed = {});

// Returns the form of 1f1b or gpipe that runs these stages. Any other name stays as it is.
std::string schedule_for_stages(const Plan& plan, const std::string& schedule);

// Whether a rank is in the script's process.
bool is_with_script(const PlanRequest& request, int rank);

}  // namespace millrace
