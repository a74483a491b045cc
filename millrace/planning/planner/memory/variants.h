// The plans that a search for memory compares, with cheap estimates that order them.
#pragma once

#include <vector>

#include "millrace/planning/planner/planner.h"

namespace millrace::internal {

struct PlanVariant {
  Plan plan;
  bool movable = false;  // whether layers may move between its stages
  double load = 0;       // estimated SimulatedPlan::load, with the best cuts if it is movable
  double step_s = 0;     // estimated
  double bound_s = 0;    // no cuts give a shorter step
};

// The seeds' stages and, if `moves_layers`, pipelines of equally replicated stages, each under
// every value of microbatches, shard and recompute that the request leaves open. The result does
// not depend on the memory limit if all devices have the same.
std::vector<PlanVariant> plan_variants(const PlanRequest& request, const std::vector<Plan>& seeds,
                                       bool moves_layers);

// The work of simulating a plan, in actions.
double simulation_work(const Plan& plan, const Profile& profile);

// The peak of the first rank of each stage, for a plan with its memory.
std::vector<MemoryUse> memory_by_stage(const Plan& plan);

}  // namespace millrace::internal
