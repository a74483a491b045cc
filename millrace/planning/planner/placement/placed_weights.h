// The part of plan_run() for weights that stay on the devices which a plan gives them.
#pragma once

#include <optional>

#include "millrace/planning/planner/plan_run.h"

namespace millrace::internal {

// Places the layers, streams frozen weights where memory is short, and keeps the limits' stages
// unless moving the weights pays. The result has its memory, and may still lack some.
Plan place_weights(const PlanRequest& request, const PlanLimits& limits);

// Returns the step of the fastest device alone, if the request fits one.
std::optional<double> single_device_step_s(const PlanRequest& request, const PlanLimits& limits);

}  // namespace millrace::internal
