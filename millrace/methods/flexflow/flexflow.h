// FlexFlow's planner, with operators on runs of devices or on any devices.
#pragma once

#include "millrace/planning/planner/planner.h"

namespace millrace::internal {

// `name` is the planner's, for messages. Throws kInvalidArgument for a request with restrictions.
Plan plan_by_flexflow(const PlanRequest& request, const char* name, bool free_placement);

// For a request whose degree is fixed, as in a resumed run: a plan with layer splits in groups of
// plan.split_parts, if that is faster than `plan`.
Plan with_layer_splits(Plan plan, const PlanRequest& request);

}  // namespace millrace::internal
