// The one planning function. run.toml, Trainer and parallelize all get their plans from
// plan_run(), on one host and across hosts. It works in this order:
//
// 1. The stages come from the planner that the keys name, unless the limits give them.
// 2. Remedies make the plan fit in memory (planner/memory): more microbatches, recomputation,
//    ZeRO, other cuts, sequence parts, or streaming.
// 3. Tied ends move to one process, and placed weights stay where they are, if that pays.
//
// The simulator is its only model of time and memory. Deterministic, so that all processes of a run
// come to one plan.
#pragma once

#include <functional>
#include <optional>
#include <string>
#include <vector>

#include "millrace/base/process_memory.h"
#include "millrace/core/run_config.h"
#include "millrace/planning/planner/planner.h"

namespace millrace {

// How far planning may depart from the stages that the limits give.
enum class StageChanges {
  kNone,           // only memory remedies change the plan
  kKeys,           // the layers keep their ranks, and the keys say the rest
  kIfShort,        // placed weights move only if they do not fit
  kIfShortOrSlow,  // or if that shortens the step enough
};

// A device that keeps the weights which a plan gives it.
struct PlacedDevice {
  double taken_bytes = 0;  // by other models and weights
  ProcessMemory process{};
  bool is_gpu = false;
};

// What the model, the execution path and the machines allow.
struct PlanLimits {
  PlanSimulation run{};
  std::vector<std::string> open_keys{};  // those that planning may choose

  // The model.
  bool mixes_samples = false;  // so that all stages need equally many replicas
  bool allows_tensor_parallel = false;
  int encoder_layers = 0;
  // Empty or without a result if no layer can divide its sequences.
  std::function<LayerSplits(int parts)> sequence_splits{};
  // Throws for a plan whose features cannot be combined.
  std::function<void(const Plan&)> check{};
  // Returns why the run cannot execute a plan, or nothing.
  std::function<std::optional<std::string>(const Plan&)> refuses{};
  std::function<Value(const std::string& rule)> rule_options{};
  std::function<void(Plan&)> add_method_options{};
  std::vector<int64_t> bucket_choices{};
  // Whether a pipeline whose microbatches are open gets two where the planner has left it one.
  bool fills_pipelines = false;

  // Stages from a plan file, a schedule's own planner, an earlier plan or the weights' devices.
  std::optional<Plan> stages{};
  StageChanges changes = StageChanges::kKeys;

  // Memory. The cluster's is for tensors.
  bool must_fit = true;
  bool is_memory_measured = false;    // and not given by the user
  bool is_optimizer_assumed = false;  // so its memory alone rejects no plan

  // By rank, if the weights are placed. Planning then returns the plan that lacks the least memory
  // instead of throwing.
  std::vector<PlacedDevice> devices{};
  PlacementOptions placement{};
  bool keeps_layers_resident = true;  // of a device that streams, as far as they fit

  std::function<void(const std::string&)> on_detail{};  // gets the ranking of a planner
};

struct ChosenPlan {
  Plan plan;
  ParallelConfig keys;  // with the plan's choices in place of the open ones
  std::vector<std::string> notes{};
  std::vector<std::string> important_notes{};  // those of `notes` that brief output shows too
};

// `profile` is that of a whole minibatch. Throws Error(kInvalidArgument) if no plan has these keys,
// or none fits in memory.
ChosenPlan plan_run(const Profile& profile, const Cluster& cluster, const ParallelConfig& keys,
                    const PlanLimits& limits);

// For placed weights: returns the step of the fastest device alone, if the model fits one.
std::optional<double> step_on_one_device_s(const Profile& profile, const Cluster& cluster,
                                           const ParallelConfig& keys, const PlanLimits& limits);

// Returns the question for a planner. It refers to the profile and the cluster.
PlanRequest plan_request(const Profile& profile, const Cluster& cluster, const ParallelConfig& keys,
                         const PlanLimits& limits);

// Whether the planner chooses the open keys too, and not only the stages.
bool planner_chooses_run(const ParallelConfig& keys, const PlanLimits& limits);

// Returns the keys' schedule, or its placed variant if these stages need that.
std::string schedule_for(const Plan& plan, const ParallelConfig& keys);
// Gives a plan the keys' schedule, rule, microbatches, recomputation and sharding.
void apply_keys(const ParallelConfig& keys, const PlanLimits& limits, Plan& plan);
// Fixes the plan's choices in the keys, for the run's own config.toml and for later planning.
void adopt_choices(const Plan& plan, const PlanLimits& limits, ParallelConfig& keys);

// Returns the ranks that divide the layers of one replica of a stage, as far as the keys say.
int split_degree(const ParallelConfig& keys);

// Whether the plan is a plain 1f1b over several processes, whose stages the keys leave open.
bool may_move_tied_ends(const Plan& plan, const ParallelConfig& keys, const PlanLimits& limits);

// Returns the profile with this share of its frozen bytes.
Profile with_frozen_share(Profile profile, double share);

}  // namespace millrace
