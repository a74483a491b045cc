// Describes a job to plan_run(): what its model, its configuration and its machines allow.
#pragma once

#include <optional>

#include "millrace/comm/world.h"
#include "millrace/core/constraints.h"
#include "millrace/planner/plan_run.h"
#include "millrace/train/prepare.h"

namespace millrace::internal {

// Returns the limits that need no measurement. They refer to the job. In all functions, `world` is
// null for one process.
PlanLimits model_limits(const ResolvedRun& job, const World* world);

// Adds those that depend on the job's cluster and reductions.
void add_machine_limits(const ResolvedRun& job, const World* world, PlanLimits& limits);

// Returns what the job adds to the simulation of any plan.
PlanSimulation simulation_of(const ResolvedRun& job, const World* world);

Features features_of(const ResolvedRun& job, const World* world, const Plan& plan);

// Returns the first conflict among the keys that are set, at this tensor-parallel degree.
std::optional<Error> conflict_at(const ResolvedRun& job, const World* world, int tensor_parallel);

}  // namespace millrace::internal
