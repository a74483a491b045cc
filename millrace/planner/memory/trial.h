// One simulation of a candidate plan, judged against the devices' memory.
#pragma once

#include <optional>

#include "millrace/planner/planner.h"

namespace millrace::internal {

struct PlanTrial {
  Plan plan;  // with its memory
  double step_s = 0;
  double load = 0;  // the largest of the ranks' bytes, each divided by relative_memory()
  bool fits = false;
};

// A device's memory as a multiple of the smallest one's. Equal devices have exactly 1, so that
// comparisons of loads do not depend on the limit.
double relative_memory(const Cluster& cluster, int device);

// Nothing if the request, the schedule or the simulator rejects the plan.
std::optional<PlanTrial> try_plan(const Plan& plan, const PlanRequest& request);

// The same request for another profile and cluster, which must outlive it.
PlanRequest with_inputs(const PlanRequest& request, const Profile& profile, const Cluster& cluster);
inline PlanRequest on_cluster(const PlanRequest& request, const Cluster& cluster) {
  return with_inputs(request, request.profile, cluster);
}

// Without what depends on the ranks' numbers, for plans on other ranks than the run's.
PlanSimulation without_placement(PlanSimulation run);

}  // namespace millrace::internal
