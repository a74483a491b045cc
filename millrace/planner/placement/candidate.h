// Completes and simulates one candidate of a placement, whose layers have their ranks. Pure
// functions.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "millrace/planner/planner.h"

namespace millrace {

using RankGroups = std::vector<std::vector<int>>;

// A candidate, after its simulation.
struct LayerPlacement {
  std::vector<int> devices;  // by layer; the first replica's
  Plan plan;                 // with its memory; ranks are devices
  double step_s = 0;
  double missing_bytes = 0;  // a weighted sum over all devices; 0 if the plan fits
  bool script_owns = false;  // the trained weights
};

// Returns a plan with one stage for each run of layers that have the same ranks. A `streamed` layer
// starts a stage too. Both are by layer, and `streamed` may be empty. If no schedule could run
// these groups, each layer gets the first of its ranks.
Plan plan_with_groups(const std::vector<std::string>& layers, const RankGroups& groups, int workers,
                      const std::vector<bool>& streamed = {});
Plan plan_with_ranks(const std::vector<std::string>& layers, const std::vector<int>& ranks,
                     int workers, const std::vector<bool>& streamed = {});

// Returns the form of 1f1b or gpipe that runs these stages. Any other name stays as it is.
std::string schedule_for_stages(const Plan& plan, const std::string& schedule);

enum class SearchEffort { kScreening, kFull };

// Chooses what the request leaves open: the microbatches and their sizes, the recomputation, the
// schedule's form, and the weights' owners unless `stages` has them. If no choice fits, it returns
// the one that lacks the least memory.
LayerPlacement schedule_stages(const PlanRequest& request, const Plan& stages,
                               SearchEffort effort = SearchEffort::kFull);
LayerPlacement schedule_placed_layers(const PlanRequest& request, const std::vector<int>& devices,
                                      const std::vector<bool>& streamed = {});

// Simulates other stages with the choices of `earlier`.
LayerPlacement with_other_stages(const PlanRequest& request, const LayerPlacement& earlier,
                                 Plan stages);

// Compares by missing memory, and then by time, of which `one` must gain this share.
bool is_better_placement(const LayerPlacement& one, const LayerPlacement& other, double gain);

}  // namespace millrace
