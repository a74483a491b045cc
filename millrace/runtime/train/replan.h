// Replan: what the steps of a run took, made of use to the plan of its other steps ([parallel]
// replan). FTPipeHD (arXiv 2110.02781) measures what its devices can do while they train and cuts
// the model anew; here every planner is asked again.
#pragma once

#include <cstdint>
#include <optional>

#include "millrace/comm/world.h"
#include "millrace/core/trace.h"
#include "millrace/planning/planner/replan_policy.h"
#include "millrace/runtime/stage/recorder.h"
#include "millrace/runtime/train/prepare.h"

namespace millrace {

struct Replan {
  ResolvedRun run;      // with the new plan and its prediction
  double before_s = 0;  // the old plan's step time, simulated with the measured times
};

// What a run keeps from one replanning to the next.
struct ReplanState {
  // The interval doubles whenever the plan stays, because all ranks wait for the planner.
  ReplanPolicy policy{{.intervals = {Recorder::kFirstSteps, 200}, .growth = 2}};
  std::optional<ResolvedRun> previous{};  // before the last change
  int64_t horizon_steps = replan_horizon(0);
};

// Runs the planner again, with times corrected by what each rank computed in `measured`
// (Tracer::all_recent_steps()): those of its layers or, for a planner that handles heterogeneous
// devices, its speed. The trace's transfers, whose ends are processes, correct the links. Schedule,
// rule, microbatches and learning rate stay; without a flush, so do the numbers of replicas.
// Returns the new or the previous run, if it fits in memory and repays the change. Collective over
// `world` (null: one process); returns nothing if the processes disagree. Throws the planner's
// errors.
std::optional<Replan> replan(const ResolvedRun& run, const Trace& measured, World* world,
                             ReplanState& state);

}  // namespace millrace
