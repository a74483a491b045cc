// Chooses how the given stages of a placement run. Pure functions.
#pragma once

#include <vector>

#include "millrace/planner/placement/ranking.h"

namespace millrace {

enum class SearchEffort { kScreening, kFull };

// Offers the choices that the request leaves open to the ranking: the microbatches and their sizes,
// the recomputation, the schedule's form, and the weights' owners unless `stages` has them. Returns
// the fastest, or else the one that lacks the least memory.
LayerPlacement offer_schedules(const PlanRequest& request, const Plan& stages,
                               PlacementRanking& ranking,
                               SearchEffort effort = SearchEffort::kFull);

// Offers other stages with the choices of `earlier`.
LayerPlacement offer_other_stages(const LayerPlacement& earlier, Plan stages,
                                  PlacementRanking& ranking);

// These return what a ranking of their own chooses.
LayerPlacement schedule_stages(const PlanRequest& request, const Plan& stages);
LayerPlacement schedule_placed_layers(const PlanRequest& request, const std::vector<int>& devices,
                                      const std::vector<bool>& streamed = {});

}  // namespace millrace
