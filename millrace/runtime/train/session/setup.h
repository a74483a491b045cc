// SessionSetup: all that a Session is made from.
#pragma once

#include <any>
#include <functional>
#include <string>
#include <vector>

#include "millrace/comm/world.h"
#include "millrace/core/action.h"
#include "millrace/core/plan.h"
#include "millrace/core/run_config.h"
#include "millrace/model/model.h"
#include "millrace/planning/collective/boundary_codec.h"
#include "millrace/runtime/train/emulation.h"
#include "millrace/runtime/train/session/data_mode.h"

namespace millrace {

struct SessionSetup {
  const Model* model = nullptr;  // outlives the session
  // With plan.workers ranks; outlives the session, and is of no use after it failed. Null: a world
  // of this process alone, with `timeout_s`.
  World* world = nullptr;
  Plan plan;
  std::string policy;  // empty: the schedule's own
  MethodOptions policy_options{};
  TrainConfig train;
  double timeout_s = 60;                       // deadline of every wait on another rank
  bool follows_progress = false;               // see Timeout
  bool on_demand = false;                      // [parallel] deal
  bool balances_samples = false;               // [parallel] assignment
  bool divide_twice = false;                   // `verify --break scale`
  const EmulationConfig* emulation = nullptr;  // null: real devices; read by the constructor only
  bool measures_stash = false;                 // for Worker::peak_stash_bytes
  // Called before every action of training, on its rank's thread, if set; for tests.
  std::function<void(int rank, const Action& action)> before_action{};
  bool pins_threads = false;    // where the ranks take all cores; equal in all processes
  DataModeFactory data_mode{};  // empty: independent samples. The session does not keep it.
  LinkCodecs link_codecs{};     // equal in all processes
  bool recovers = false;        // from failed passes and saves; see Session::recovers()

  // Whether replicas exchange by another rule than bsp.
  bool has_rule() const { return plan.rule != "bsp" && plan.max_replicas() > 1; }
};

// The setup that trains `model` under `plan` as `config` says. Every session of a configured run is
// made from this. The last two arguments are those of a DataModeRequest.
SessionSetup session_setup(const Model& model, const Plan& plan, const RunConfig& config,
                           const DataSplits* data = nullptr, const std::any& prepared = {});

// Indices of the model's layers that each stage of a plan holds, ascending. Throws
// Error(kInvalidArgument) for a layer that the model lacks.
std::vector<std::vector<int>> stage_layers(const Plan& plan, const Model& model);
// The inverse: each layer's stage.
std::vector<int> stages_of_layers(const Plan& plan, const Model& model);
// The ranks that hold a stage, ascending.
std::vector<int> ranks_with_stages(const Plan& plan);

}  // namespace millrace
