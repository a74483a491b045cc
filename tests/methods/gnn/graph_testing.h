// Plans of the full-graph methods, without layers.
#pragma once

#include <vector>

#include "millrace/methods/gnn/graph_plan.h"
#include "millrace/planning/schedule/lower.h"
#include "millrace/planning/schedule/registry.h"

namespace millrace::testing {

// `groups`: how many consecutive stages each has.
inline Plan full_graph_plan(GraphMethod method, const std::vector<int>& groups, int partitions,
                            int chunks = 1) {
  Plan plan;
  plan.schedule = kGraphSchedule;
  set_graph_plan(plan, {.method = method});
  plan.microbatches = chunks;
  plan.workers = 0;
  for (const int size : groups) {
    PlanStage stage;
    for (int p = 0; p < partitions; ++p) {
      stage.ranks.push_back(plan.workers++);
    }
    plan.stages.insert(plan.stages.end(), static_cast<std::size_t>(size), stage);
  }
  return plan;
}

inline LoweredSchedule lower_graph_plan(const Plan& plan) {
  return lower(make_schedule(plan.schedule, schedule_config(plan)), plan, 1);
}

}  // namespace millrace::testing
