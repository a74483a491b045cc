// The candidates of a placement, whose layers have their ranks. Pure functions.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "millrace/planner/planner.h"

namespace millrace {

using RankGroups = std::vector<std::vector<int>>;

// Who owns the trained weights of a script's stage.
enum class WeightOwners {
  kReplicas,
  kWorkers,  // the replicas outside the script's process, if there are any
  kScript,
};

// A candidate, after its simulation.
struct LayerPlacement {
  std::vector<int> devices;  // by layer; the first replica's
  Plan plan;                 // with its memory; ranks are devices
  double step_s = 0;
  double missing_bytes = 0;  // a weighted sum over all devices; 0 if the plan fits
  WeightOwners owners = WeightOwners::kReplicas;
  double cost_s = 0;  // the step, with a share of moving the weights there; see PlacementRanking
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

// Whether a rank is in the script's process.
bool is_with_script(const PlanRequest& request, int rank);

}  // namespace millrace
