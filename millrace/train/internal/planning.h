// Planning: the plan of a job whose data, model and cluster are known, and the prediction of its
// steps. Made before a run from what was measured, and in a run from what its own steps took. One
// thread; deterministic, so that all processes of a run come to one plan.
#pragma once

#include <cstdint>
#include <functional>
#include <optional>
#include <string>
#include <vector>

#include "millrace/comm/world.h"
#include "millrace/core/constraints.h"
#include "millrace/planner/planner.h"
#include "millrace/train/internal/run_checks.h"
#include "millrace/train/prepare.h"
#include "millrace/train/prepare/hooks.h"

namespace millrace::internal {

class Planning {
 public:
  // Fills in `job`, the draft of prepare() or replan(), which outlives this. `world`: null: this
  // process alone.
  Planning(ResolvedRun& job, World* world, ProfileOf profile_of, TellNote note, TellNote detail);

  // Makes this the plan, unless it no longer fits in memory. Call it first.
  void keep(const Plan& plan);
  // What needs no profile: refuses what cannot run, and reads a plan's file.
  void check();
  // Plan, profile, prediction, notes.
  void plan();
  // After plan(): what else could have been planned, for a table.
  void add_alternatives();
  // The simulation of the job's plan with its profile and cluster, and what memory it takes.
  void predict();

 private:
  const ParallelConfig& parallel() const { return job_.config.parallel; }
  const TrainConfig& train() const { return job_.config.train; }
  bool deals() const;
  bool chooses_run() const { return !keeps_plan_ && planner_traits(parallel().plan).chooses_run; }
  bool schedule_plans() const;
  bool is_open(const char* key) const;
  std::optional<Error> conflict_at(int tensor_parallel) const;
  Features features_of(const Plan& plan) const;
  void weigh_sizes();

  void adopt_plan_file();
  void restrict_layout();
  void apply_config(Plan& plan) const;
  int64_t samples_per_part(int64_t replicas) const;
  int64_t first_profile_samples() const;
  PlanRequest whole_request() const;
  Plan on_groups(const Plan& of_part) const;
  void choose_plan();
  bool choose_sequence_parts(const ParallelConfig& given);
  void make_stages(const PlanRequest& whole);
  void fit_to_memory();
  bool may_move_tied_ends() const;
  void keep_tied_ends_together();
  void note_ties();
  void adopt_choices();
  void fix_run(PlanRequest& request) const;
  void choose_run(PlanRequest& request);
  std::optional<std::string> why_not(const Plan& plan) const;
  PlanSimulation of_this_run() const;
  std::string split_note() const;
  void note_whole_sequences();
  void predict_range();
  void share_cores();
  void note_memory();
  void note_idle_workers();
  Plan alternative_plan(const std::string& planner, const PlanRequest& request) const;
  Simulation simulate_alternative(const Plan& plan) const;

  ResolvedRun& job_;
  World* world_;
  ProfileOf profile_of_;
  TellNote note_;
  TellNote detail_;
  bool keeps_plan_ = false;
  std::vector<std::string> open_;  // keys that the configuration leaves to planning
  Profile microbatch_;
  Profile minibatch_;
};

}  // namespace millrace::internal
