// Rejects, before anything is measured, a job for which no plan could be made.
#pragma once

#include "millrace/comm/world.h"
#include "millrace/planning/planner/plan_run.h"
#include "millrace/runtime/train/internal/run_checks.h"

namespace millrace::internal {

// Also reads the job's plan file, and keeps the planner from layouts that the model cannot have.
// `world` is null for one process.
void check_before_planning(ResolvedRun& job, const World* world, const PlanLimits& limits,
                           const TellNote& note);

}  // namespace millrace::internal
