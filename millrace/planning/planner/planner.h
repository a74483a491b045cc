// Planners: Profile + Cluster -> Plan. One file a planner under builtin/, one line in builtin.def.
#pragma once

#include <functional>
#include <optional>
#include <string>
#include <vector>

#include "millrace/core/cluster.h"
#include "millrace/core/plan.h"
#include "millrace/core/profile.h"
#include "millrace/planning/sim/simulate.h"

namespace millrace {

// One of the plans that planner `auto` compared.
struct RankedPlan {
  Plan plan;
  double step_s = 0;   // simulated
  std::string reason;  // what its step consists of
};

// Who holds the trained weights of layers that run in other processes than a script's.
enum class TrainedWeights {
  kWorkers,
  kScript,
  kScriptIfFew,  // if no more are trained than frozen, and sending them costs little
  kScriptIfFewOrFaster,
};

// What planner `placement` knows beyond the profile and the cluster.
struct PlacementOptions {
  // Device 0 keeps so many of the first and of the last layers, if that leaves one for each other
  // device.
  int first_layers = 1;
  int last_layers = 1;
  // By device, or empty: whether it can stream frozen weights. If no plan fits, the planner prefers
  // one whose shortage is on devices that can.
  std::vector<bool> can_stream{};
  // Whether the pipeline visits the devices in groups that fast links join, and not by number.
  bool orders_by_links = false;
  // The rest applies to a script's calls.
  TrainedWeights trained_weights = TrainedWeights::kWorkers;
  bool chooses_layout = false;  // with replicas and unused devices, and not one pipeline
  bool may_split_backward = false;
  int least_devices = 1;
  int most_devices = 1 << 18;
  int most_replicas = 1 << 18;  // of a stage, unless the request names them
  bool needs_equal_replicas = false;
  // Where the weights are now, if moving them takes time; it outlives the request. That time is
  // spread over `horizon_steps`.
  const Plan* present = nullptr;
  double horizon_steps = 100;
};

// A planner's question. Restrictions left empty are the planner's to choose.
struct PlanRequest {
  const Profile& profile;     // of one whole minibatch
  const Cluster& cluster;     // at least `workers` devices
  int workers = 1;            // devices 0..workers-1 may be used
  std::optional<int> stages;  // exactly so many
  std::vector<int> replicas;  // one number for all stages, or one a stage
  bool straight = false;      // at most one worker a stage
  // What the plan will run under. Left empty, it is the planner's to choose where it chooses such
  // things (PlannerTraits::chooses_run), and else unknown to it.
  std::optional<std::string> schedule{};
  std::optional<std::string> rule{};
  std::optional<int> microbatches{};  // as Plan's
  std::optional<Recompute> recompute{};
  std::optional<Shard> shard{};
  Value rule_options = Value::map();  // of `rule`
  bool splits = true;  // whether a planner that can split layers (Plan::split_parts) may
  // What a run adds: optimizer state, which counts as memory, and what simulated plans need.
  PlanSimulation run{};
  // Why a plan cannot run for a reason that its profile does not show, or nothing; may be empty.
  std::function<std::optional<std::string>(const Plan&)> refuses{};
  // Told of the best plans, best first, by a planner that ranks several; may be empty.
  std::function<void(const RankedPlan&)> ranked{};
  int encoder_layers = 0;  // SizeWeights::encoder_layers; fewer than the profile's layers
  UpdateRule update = UpdateRule::kRound;
  // Values of Plan::bucket_bytes, of which the run will take the fastest. Empty: no buckets.
  std::vector<int64_t> bucket_choices{};
  PlacementOptions placement{};
  // For a planner that splits layers: a plan whose groups of ranks are fixed. The planner then only
  // chooses its layer_splits.
  const Plan* groups = nullptr;
};

struct PlannerTraits {
  // Sets the plan's schedule, microbatches, recompute, shard and rule where the request leaves them
  // free.
  bool chooses_run = false;
  bool chooses_split = false;     // may choose tensor parallelism
  bool unequal_devices = false;   // uses each device's own speed instead of the slowest one's
  bool single_stage = false;      // never builds a pipeline
  bool yields_to_memory = false;  // other stages may replace its own if these do not fit
  bool places_branches = false;   // its plans run under schedule `branches`
  bool simulates = false;         // judges plans in the simulator, and not by a formula
  int max_workers = 1 << 18;      // less where planning for more would take minutes
  const char* in_runs = nullptr;  // the planner that a run uses in place of this one
  bool splits_layers = false;     // chooses layer_splits, even where the degree is fixed
  bool places_ends = false;       // rank 0 has two stages, under a schedule's placed variant
  bool offers_chains = false;     // gives `auto` candidates with one device per stage
};

struct PlannerEntry {
  std::string name;
  std::string text;
  std::string source;  // the paper
  Plan (*make)(const PlanRequest&);
  PlannerTraits traits;
};

const std::vector<PlannerEntry>& planners();
// Throws Error(kInvalidArgument) with the nearest known name.
const PlannerEntry& find_planner(const std::string& name);
// The traits of [parallel] plan; all false if it names no planner, as a plan file does not.
PlannerTraits planner_traits(const std::string& plan);

// Throws Error(kInvalidArgument) for more workers than the planner's PlannerTraits::max_workers.
void check_planner_limit(const std::string& planner, int workers);

// Checks the request (workers >= 1 and at most the cluster's devices, stages at most layers and
// workers, replicas fit; else kInvalidArgument with both numbers), calls the planner, fills
// `planner`, `workers`, minibatch_s, data_parallel_minibatch_s and one_worker_minibatch_s by the
// formula below, objective_s by the same where the planner has none of its own, and checks the
// result against the profile's layers and edges. A plan may leave workers idle. Schedule, rule,
// microbatches, recompute and shard are the request's; those left empty keep Plan's defaults, but
// for a planner that chooses them. Formulas count boundary tensors as the run's codec leaves them,
// except in planners that choose a split, where the same tensors also travel uncompressed.
Plan make_plan(const std::string& planner, const PlanRequest& request);

// make_plan() as a run does it: by PlannerTraits::in_runs, if set, but under the given name.
Plan make_run_plan(const std::string& planner, const PlanRequest& request);

// The formula of PipeDream, SOSP'19, section 3.1: seconds per minibatch of a plan. On one network
// level, whose stage s computes T_s seconds, holds W_s parameter bytes on m_s replicas and hands
// a_s bytes on, it is the max over stages of max(T, 2(m-1)W/B)/m and over cuts of 2a/B. On several
// levels the outermost comes first: neighbouring stages on the same components are one group on m
// of them, T is then what one of these takes by the same formula on the level below, and B is the
// level's. A plan that does not follow the levels so (a stage on one machine and half of another)
// is costed as if all links were as slow as the slowest level's.
//
// T sums the layers' forward and backward seconds in the plan's order and divides by the relative
// speed of the slowest of devices 0..plan.workers-1; B is the bandwidth of the level's slowest link
// between any two of them; a sums the outputs of layers, each once, that a later stage consumes.
// Latencies and updates are not in the paper's formula; the simulator counts both. Of a plan with
// split layers one part counts (sim/split.h). Throws kInvalidArgument when a layer is not in the
// profile.
double pipedream_minibatch_s(const Plan& plan, const Profile& profile, const Cluster& cluster);

}  // namespace millrace
