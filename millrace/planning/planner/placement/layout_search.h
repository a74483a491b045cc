// Chooses the layout of a script's calls: which devices take part, the stages, and the replicas of
// each. One device alone is always a candidate, unless the request rules it out.
//
// It screens many chains of devices with one cut each, and then searches the cuts of the best few.
// The chains take the fastest devices, or those with the fastest links. They are equal copies of a
// pipeline, or have the replicas that PipeDream's partitioner proposes. Weights that are
// placed already add their own chain, whose boundaries it shifts. Pure functions.
#pragma once

#include <optional>

#include "millrace/planning/planner/placement/stage_scheduler.h"

namespace millrace {

// Returns what PlanRanking chooses. Throws
// Error(kInvalidArgument) if the devices or layers are too few for the request's stages and
// replicas.
SimulatedPlan search_layouts(const PlanRequest& request);

// Returns the fastest plan that fits one device, if any does.
std::optional<SimulatedPlan> best_single_device(const PlanRequest& request);

}  // namespace millrace
