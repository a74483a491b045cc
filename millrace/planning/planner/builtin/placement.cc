// Planner `placement`: one pipeline through all devices, for weights that stay where they are put.
// planner/placement has its search.
#include <fmt/format.h>

#include <vector>

#include "millrace/base/error.h"
#include "millrace/planning/planner/placement/layer_placement.h"
#include "millrace/planning/schedule/placed_schedules.h"

namespace millrace::builtin_planners {

Plan placement(const PlanRequest& request) {
  if (request.stages || !(request.replicas.empty() || request.replicas == std::vector{1})) {
    throw Error(ErrorCode::kInvalidArgument,
                "planner placement gives every worker a stage and no replicas; remove stages and "
                "replicas");
  }
  if (request.schedule && !is_placed_schedule(placed_variant(*request.schedule))) {
    throw Error(
        ErrorCode::kInvalidArgument,
        fmt::format("planner placement needs schedule 1f1b or gpipe, found {}", *request.schedule));
  }
  return place_layers(request).plan;
}

}  // namespace millrace::builtin_planners
