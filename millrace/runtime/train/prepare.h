// Prepare: from a checked run.toml to everything a run needs: data, model, cluster, profile, plan
// and its prediction. The prediction comes from a profile and a cluster that no step of the run has
// touched.
//
// - train/prepare/core_choice lists the divisions of the cores into workers and threads. `prepare`
//   plans one worker first, and profiles the others if they could win by `required_speedup`. A
//   profile is measured with the rank's threads, so planners and the simulator know nothing of
//   them.
// - planner/plan_run makes each plan, and fits it into memory.
#pragma once

#include <any>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "millrace/base/environment.h"
#include "millrace/comm/joined/joined.h"
#include "millrace/core/checkpoint.h"
#include "millrace/core/cluster.h"
#include "millrace/core/events.h"
#include "millrace/core/plan.h"
#include "millrace/core/profile.h"
#include "millrace/core/run_config.h"
#include "millrace/planning/sim/reductions.h"
#include "millrace/planning/sim/shared_cores.h"
#include "millrace/planning/sim/simulate.h"
#include "millrace/runtime/train/emulation.h"
#include "millrace/runtime/train/session.h"
#include "millrace/runtime/train/workload.h"

namespace millrace {

struct PrepareOptions {
  std::string cache_dir{};  // where profiles and cluster measurements are kept; empty: no cache
  bool fresh = false;       // measure again even when cached
  double profile_s = 1.5;   // spent on each profile, at least
  Callback callback{};
  // Of several processes: all prepare at once, the leading one measures (and caches) for all, and
  // every one comes to the same plan. Null, or of one process: this one.
  JoinedWorld* world = nullptr;
  // What an earlier part of the run decided or measured, which is then not done again.
  std::optional<Plan> plan{};
  std::optional<Profile> profile{};
  std::optional<Cluster> cluster{};
  // A profile that the leading process reads in place of measuring one; empty: none.
  std::string profile_file{};
  // The plan of the run that this one continues. Its workers, threads and kernel schedules are kept
  // wherever the configuration allows it.
  std::optional<Plan> resumed{};
  // For the calls of a script, which has its own optimizer: that one's buffers, and what rank 0
  // holds beside its tensors.
  std::optional<int> script_optimizer_buffers{};
  RankOverhead script_overhead{};
};

inline constexpr const char* kDataParallelAlternative = "plain data parallel";

// One row of the table that shows what was considered.
struct Alternative {
  std::string name;        // "this plan", "planner's free choice", "data parallel", "one worker"
  std::string plan;        // in words
  double predicted_s = 0;  // simulated step
  double objective_s = 0;  // the planner's formula
};

// Everything that was decided about a run. Only prepare() and replan() fill one in; the rest reads
// it. Copies share the model and the data.
struct ResolvedRun {
  RunConfig config;  // with the planner's choices in place of the keys that were left open
  std::shared_ptr<const Workload> workload;
  Cluster cluster;
  Profile profile;      // of the microbatch part that a replica computes at a time
  double slowdown = 1;  // by sharing cores under this plan; the times of `profile` hold it
  Plan plan;
  int64_t num_split_replicas = 1;  // a minibatch is cut into microbatches x so many parts
  Simulation predicted;
  PlanSimulation simulated_as;  // what `predicted` was made by
  std::vector<Alternative> alternatives;
  std::vector<std::string> notes;            // e.g. that data parallel is predicted to be faster
  SharedCores cores;                         // without ranks where layers compute elsewhere
  std::optional<EmulationConfig> emulation;  // of a run on devices that are not there
  // How gradients are summed between processes; null: there is one process.
  std::shared_ptr<const Reductions> reductions;
  std::any prepared_data{};  // what a method derived from the data while planning, for its DataMode
  std::shared_ptr<const MicrobatchLoad> load{};  // null: all microbatches are equal
  RunIdentity identity{};                        // for checkpoints; set by whoever trains the run
  int threads = 1;  // of each rank; decided before the profile and the plan, which record it
  bool pins_threads = false;
  std::vector<std::string> important_notes{};  // those of `notes` that brief output shows too
  bool is_planned = true;  // false for an ExternalModel: no cluster, profile or prediction
  std::optional<int> script_optimizer_buffers{};  // see PrepareOptions
  std::vector<RankOverhead> overhead{};           // by rank, or empty

  void add_important_note(const std::string& note) {
    notes.push_back(note);
    important_notes.push_back(note);
  }
  const Model& model() const { return workload->model; }
  const DataSplits& data() const { return workload->data; }
};

// Measures, plans and predicts. Errors come before the first measurement where they can. Without a
// `workload`, the one that `config` names is loaded. [train] init_weights and the choice of kernels
// are applied to it. The result only reads it; a caller that will change it keeps the pointer.
ResolvedRun prepare(const RunConfig& config, const PrepareOptions& options,
                    std::shared_ptr<Workload> workload = nullptr);

// The configuration for the workers that are left after a loss. It keeps the global batch, and of
// the layout only a pure pipeline or pure data parallelism.
RunConfig with_fewer_workers(RunConfig config, int workers);

// The setup that executes `run`, which must outlive the session. `world`: null for one process.
SessionSetup session_setup(const ResolvedRun& run, World* world = nullptr);

// Seconds of an epoch's `num_steps` steps of this job, without evaluations: fill and drain, and
// what the rule does at the end, included.
double predict_epoch_s(const ResolvedRun& job, int64_t num_steps);

// "batch 128 = 1 microbatch x 1 replica x 128 samples"; the plan; the table of alternatives; memory
// per rank; notes.
std::string describe(const ResolvedRun& job);

// Model, data, plan and prediction, about a line each. No newline follows.
std::string describe_briefly(const ResolvedRun& job, int num_processes);

}  // namespace millrace
