// Planning: gets a job's profiles, asks plan_run() for its plan, and predicts its steps. It runs
// before a run with what was measured, and in a run with what its own steps took. One thread;
// deterministic, so that all processes of a run come to one plan.
#pragma once

#include <cstdint>

#include "millrace/comm/world.h"
#include "millrace/planning/planner/plan_run.h"
#include "millrace/runtime/train/internal/run_checks.h"
#include "millrace/runtime/train/prepare.h"
#include "millrace/runtime/train/prepare/hooks.h"

namespace millrace::internal {

class Planning {
 public:
  // Fills in `job`, the draft of prepare() or replan(), which outlives this. `world`: null: this
  // process alone.
  Planning(ResolvedRun& job, World* world, ProfileOf profile_of, TellNote note, TellNote detail);

  // Makes this the plan, unless it no longer fits in memory. Call it first.
  void keep(const Plan& plan);
  // Does what needs no profile: rejects what cannot run, and reads a plan file.
  void check();
  // Gives the job its plan, profile, prediction and notes.
  void plan();
  // After plan(): adds what else could have been planned, for a table.
  void add_alternatives();

 private:
  const ParallelConfig& parallel() const { return job_.config.parallel; }
  bool chooses_run() const { return planner_chooses_run(parallel(), limits_); }
  int64_t samples_per_part(int64_t replicas) const;
  int64_t first_profile_samples() const;
  void weigh_sizes();
  void choose_plan();

  ResolvedRun& job_;
  World* world_;
  ProfileOf profile_of_;
  TellNote note_;
  PlanLimits limits_;
  bool keeps_plan_ = false;
  Profile microbatch_;
  Profile minibatch_;
};

}  // namespace millrace::internal
