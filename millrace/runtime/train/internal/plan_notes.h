// Adds to a planned job the notes that tell the user what its plan implies.
#pragma once

#include "millrace/comm/world.h"
#include "millrace/planning/planner/plan_run.h"
#include "millrace/runtime/train/prepare.h"

namespace millrace::internal {

// Says which layers are split, and which keep their whole sequences.
void note_splits(ResolvedRun& job);

// Says what a weight that is tied across stages costs. `world` is null for one process.
void note_ties(ResolvedRun& job, const World* world, const Profile& minibatch,
               const PlanLimits& limits);

// Warns if the plan does not fit. It was fitted with the first profile, and the one that is taken
// at its own microbatch size may differ.
void note_memory(ResolvedRun& job);

void note_idle_workers(ResolvedRun& job);

}  // namespace millrace::internal
