// The promise of a run with an open layout, for generated and for published profiles.
#pragma once

#include <gtest/gtest.h>

#include <string>

#include "millrace/planning/planner/internal/requests.h"
#include "millrace/planning/planner/memory/fit.h"
#include "millrace/planning/planner/planner.h"

namespace millrace::testing {

inline PlanRequest open_request(const Profile& profile, const Cluster& cluster, int workers,
                                const std::string& schedule, int microbatches = 1) {
  PlanRequest request{profile, cluster, workers, {}, {}, false};
  request.schedule = schedule;
  request.rule = "bsp";
  request.microbatches = microbatches;
  request.recompute = Recompute::kNothing;
  request.shard = Shard::kNothing;
  return request;
}

inline Simulation simulate_request(const Plan& plan, const PlanRequest& request) {
  return simulate_plan(plan, request.profile, request.cluster,
                       request.profile.samples_per_microbatch, request.run);
}

// Plans as a run does: first for speed, and then for memory. Data parallelism must fit.
inline void expect_no_slower_than_replicas(const std::string& planner, const PlanRequest& request) {
  const Cluster unlimited = without_memory_limit(request.cluster);
  const Plan plan = fit_memory(make_run_plan(planner, internal::on_cluster(request, unlimited)),
                               request, /*moves_layers=*/true);
  const Simulation own = simulate_request(plan, request);
  EXPECT_FALSE(memory_shortage(memory_by_rank(own), request.cluster).has_value());
  EXPECT_LE(own.step_s,
            1.02 * simulate_request(make_plan("data-parallel", request), request).step_s)
      << planner << " on " << request.workers << " workers under " << plan.schedule << ": "
      << describe(plan);
}

}  // namespace millrace::testing
