// Chooses how the given stages of a placement run. Pure functions.
#pragma once

#include <vector>

#include "millrace/planning/planner/placement/candidate.h"

namespace millrace {

enum class SearchEffort { kScreening, kFull };

// Offers the choices that the request leaves open to the ranking: the microbatches and their sizes,
// the recomputation, the schedule's form, and the weights' owners unless `stages` has them. Returns
// the fastest, or else the one that lacks the least memory.
SimulatedPlan offer_schedules(const PlanRequest& request, const Plan& stages, PlanRanking& ranking,
                              SearchEffort effort = SearchEffort::kFull);

// Offers other stages with the choices of `earlier`.
SimulatedPlan offer_other_stages(const SimulatedPlan& earlier, Plan stages, PlanRanking& ranking);

// These return what a ranking of their own chooses.
SimulatedPlan schedule_stages(const PlanRequest& request, const Plan& stages);
SimulatedPlan schedule_placed_layers(const PlanRequest& request, const std::vector<int>& devices,
                                     const std::vector<bool>& streamed = {});

}  // namespace millrace
