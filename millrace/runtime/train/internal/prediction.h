// Simulates a job's plan, and the plans that it is compared with.
#pragma once

#include "millrace/planning/planner/plan_run.h"
#include "millrace/runtime/train/prepare.h"

namespace millrace::internal {

// Simulates the job's plan with its profile and cluster, and gives the plan its memory.
void predict(ResolvedRun& job);

// The same, after slowing the profile down if the job's ranks have too few cores.
void predict_on_shared_cores(ResolvedRun& job);

// Adds the step's time with the profile's slower passes.
void predict_range(ResolvedRun& job);

// Fills the table of alternatives. The profiles are those that the plan was made from.
void add_alternatives(ResolvedRun& job, const Profile& microbatch, const Profile& minibatch,
                      const PlanLimits& limits);

}  // namespace millrace::internal
