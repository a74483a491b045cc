// Layouts from PipeDream's dynamic program, with the all-reduces that the runtime makes: one per
// step with a flush, and otherwise one per round of a stage's replicas. The paper charges one per
// minibatch, and hides it behind computation. Pure functions.
#pragma once

#include <vector>

#include "millrace/planning/planner/planner.h"

namespace millrace::internal {

// Stages and ranks that meet the request's restrictions, whatever their memory; may repeat. A stage
// may own part of a machine. Pipeline bubbles and shared links are not modelled, so there are
// layouts of several depths and on fewer machines for the simulator to choose from.
std::vector<Plan> run_layouts(const PlanRequest& request, bool flush);

}  // namespace millrace::internal
