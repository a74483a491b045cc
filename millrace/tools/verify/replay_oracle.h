// ReplayOracle: what training without a flush must compute, in one thread, from the bare order of
// forwards and backwards alone. It shares the layers' arithmetic with the runtime, and neither
// lowering nor the annotation of versions: it counts for itself which weights each action sees.
#pragma once

#include <cstdint>
#include <map>
#include <string>
#include <vector>

#include "millrace/core/schedule.h"
#include "millrace/tools/verify/aggregation_oracle.h"
#include "millrace/tools/verify/oracle.h"

namespace millrace {

// Minibatch by minibatch: every part goes forward and back through all stages, on each with the
// weights that its place in that stage's order gives it; a stage updates when all its ranks have
// been through a round. Keeps every version: memory grows with steps. All uses of a tied weight
// read what its owner's forward reads, and their gradients go to the owner.
class ReplayOracle {
 public:
  // `schedule` as it was made for the plan, of `num_steps` steps; `policy` by name.
  ReplayOracle(const Model& model, const Plan& plan, const Schedule& schedule, int64_t num_steps,
               const std::string& policy, const MethodOptions& policy_options,
               const TrainConfig& config, LrOfStep lr = {});

  // Step b, called in order from 0. `step` is the run's number of it, which keys random draws.
  StepFacts step(const Dataset& dataset, const int64_t* indices, int64_t count, int64_t step = 0);

  // Replaces a stage's newest version, so that later steps start from the run's weights.
  void set_newest(int stage, const at::Tensor& flat) {
    parts_.at(static_cast<std::size_t>(stage)).versions.back() = flat;
  }

 private:
  // Weights that a microbatch sees on a stage: those after so many of its updates.
  struct Seen {
    int64_t forward = 0;
    int64_t backward = 0;  // of policy blend: the newest, mixed with the forward's
    std::size_t replica = 0;
  };
  struct Part : OracleStage {
    using OracleStage::OracleStage;
    int64_t round = 1;             // microbatches an update
    int64_t extrapolated = 0;      // updates
    std::map<int64_t, Seen> seen;  // by microbatch
  };
  struct Tie {
    std::size_t owner;  // stages
    std::size_t user;
    ParameterSlot original;
    ParameterSlot copy;
  };
  void find_ties();
  WeightViews tied_views(std::size_t stage, int64_t microbatch, at::Tensor flat) const;
  void collect_tied_gradients(std::size_t stage, int64_t microbatch) const;
  void watch(const Schedule& schedule, const std::string& policy);
  static at::Tensor weights_of(const Part& part, int64_t version);
  at::Tensor backward_weights(const Part& part, const Seen& seen) const;

  const Model* model_;
  std::vector<Part> parts_;
  std::vector<Tie> ties_;  // ascending by user
  int64_t num_steps_;
  int64_t microbatches_;  // of a step
  bool blends_;
  double blend_lambda_;
  AggregationOracle aggregation_;
  uint64_t seed_;
  LrOfStep lr_;
  int64_t minibatch_ = 0;
};

}  // namespace millrace
