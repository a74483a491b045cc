// For schedules that take the stages' ranks from the plan. Pure functions.
#pragma once

#include "millrace/planning/schedule/internal/builtins.h"

namespace millrace::internal {

// That of ScheduleConfig::stage_positions.
Placement given_placement(const ScheduleConfig& config);

// For ScheduleBuiltin::config_of_plan. Any two stages must have either the same ranks or none in
// common.
ScheduleConfig config_with_given_placement(const Plan& plan);

}  // namespace millrace::internal
