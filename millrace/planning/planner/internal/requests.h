// Variants of a planner's request. Pure functions.
#pragma once

#include "millrace/planning/planner/planner.h"

namespace millrace::internal {

// The same request for another profile and cluster, which must outlive it.
PlanRequest with_inputs(const PlanRequest& request, const Profile& profile, const Cluster& cluster);
inline PlanRequest on_cluster(const PlanRequest& request, const Cluster& cluster) {
  return with_inputs(request, request.profile, cluster);
}

// Without what depends on the ranks' numbers, for plans on other ranks than the run's.
PlanSimulation without_placement(PlanSimulation run);

}  // namespace millrace::internal
