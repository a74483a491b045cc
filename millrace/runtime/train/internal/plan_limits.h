// Describes a job to plan_run(): what its model, its configuration and its machines allow.
#pragma once

#include <optional>
#include <string>
#include <vector>

#include "millrace/comm/world.h"
#include "millrace/core/constraints.h"
#include "millrace/planning/planner/plan_run.h"
#include "millrace/runtime/train/prepare.h"

namespace millrace::internal {

// Whether the model has batch norm, and no key lets it normalize parts of the batch.
bool needs_whole_statistics(const ResolvedRun& job);
// Returns the open keys whose choice leaves the job's result as it is.
std::vector<std::string> keys_left_to_planning(const ResolvedRun& job);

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
