// RankPass: one rank's part of a call. It runs its stages through StagePasses, on the caller's
// weights, and keeps them from the forward phase to the backward phase.
//
// After a failure it computes nothing more, but still sends and receives every message, so that no
// rank waits and the world stays usable. Only a rank that has a part of each sequence throws
// instead, because the other parts wait for it inside their layers.
#pragma once

#include <exception>
#include <functional>
#include <map>
#include <optional>
#include <utility>
#include <vector>

#include "millrace/model/weight_casts.h"
#include "millrace/planning/schedule/interpret.h"
#include "millrace/runtime/call/call.h"
#include "millrace/runtime/call/core_turns.h"
#include "millrace/runtime/call/input_stream.h"
#include "millrace/runtime/call/internal/call_gradients.h"
#include "millrace/runtime/call/internal/lane_communicator.h"
#include "millrace/runtime/call/internal/weight_exchange.h"
#include "millrace/runtime/call/internal/weight_stream.h"
#include "millrace/runtime/stage/recorder.h"
#include "millrace/runtime/stage/stage_passes.h"

namespace millrace::internal {

class RankPass final : public ActionHandler, public RankMicrobatches {
 public:
  // What one phase runs with. All of it outlives that phase.
  struct Surroundings {
    Communicator& communicator;
    uint16_t lane = 0;
    std::map<int, LayerPeers*> peers{};  // by stage, for those that divide sequences
    // If set, the weight gradients go there, and not into the results.
    CallParameters::Sharing sharing{};
    WeightExchange* arriving = nullptr;  // has weights that are still on their way
    InputStream* inputs = nullptr;       // has inputs that are
    CoreTurns* turns = nullptr;          // on lane 0 they are urgent
  };

  // `call` outlives the object.
  RankPass(const Call& call, Communicator& communicator);

  // As CallRunner::run(), on the rank's thread. Throws only if communication fails. The `peers`
  // outlive the call.
  void run(CallPhase phase, const std::vector<Tensors>& gradients, Surroundings surroundings);
  // The microbatches with samples that this rank runs on a stage.
  int64_t num_filled(int stage) const;
  // Appends the result of each stage, ascending. Throws instead what a failed computation threw.
  void take_results(std::vector<CallResult>& results);

  RankTrace trace() const { return recorder_->trace({}); }  // of the last phase

  void forward(const Action& action) override;
  void backward(const Action& action) override;
  void input_gradient(const Action& action) override { backward(action); }
  void weight_gradient(const Action& action) override;
  void send(const Action& action) override;
  void receive(const Action& action) override;
  // The runner sums the replicas' gradients, and the caller updates the weights.
  void reduce(const Action& /*action*/) override {}
  void norm(const Action& /*action*/) override {}
  void step(const Action& /*action*/) override {}
  void gather(const Action& /*action*/) override {}
  void free(const Action& /*action*/) override {}
  bool enter_step(int64_t /*step*/) override { return true; }

  bool runs(int stage, int64_t microbatch) const override {
    const auto found = stages_.find(stage);
    return found != stages_.end() && found->second.planned.microbatches.contains(microbatch);
  }
  int64_t samples(int /*stage*/, int64_t microbatch) const override {
    return call_.microbatches[microbatch].samples;
  }
  void log_failure(int64_t microbatch) override;
  void abandon(int64_t /*microbatch*/) override { stopped_ = true; }
  bool is_abandoned(int64_t /*microbatch*/) const override { return stopped_; }

 private:
  struct LocalStage {
    const CallStage& planned;
    StagePasses passes;
    // These three are filled during a phase.
    std::optional<CallParameters> parameters{};
    int64_t unfinished = 0;  // microbatches with samples whose weight gradients are not added yet
    CallResult result{};
    WholeParameters none{nullptr, nullptr};  // for passes that compute nothing

    PassParameters& pass_parameters() {
      return parameters ? static_cast<PassParameters&>(*parameters) : none;
    }
  };

  bool is_in_phase(const Action& action) const;
  bool is_reused_weight(const at::Tensor& tensor) const;          // or a view of one
  void for_stages(const std::function<void(LocalStage&)>& work);  // unless the rank has stopped
  void before_weight_gradient(LocalStage& own, int64_t microbatch) const;
  bool reads_weights(const Action& action) const;
  std::vector<const CallStage*> streamed_visits() const;
  void await_weights(const Action& action);
  void before_layer(const CallStage& stage, int layer);
  void compute(const Action& action, const std::function<void(LocalStage&, int64_t)>& pass);
  Batch load(int stage, int64_t microbatch, bool backward_follows, LayerContext& context) const;

  const Call& call_;
  const int rank_;
  LaneCommunicator communicator_;
  std::map<int, LocalStage> stages_;  // by index
  std::optional<Surroundings> surroundings_;
  std::optional<CoreTurns::Turn> turn_;  // during an action
  double waited_s_ = 0;                  // within that action
  CallPhase phase_ = CallPhase::kForward;
  const std::vector<Tensors>* gradients_ = nullptr;  // during a phase
  bool repeats_weights_ = false;                     // several passes read each weight
  bool stopped_ = false;                             // by a failure here or on another rank
  std::exception_ptr failure_;
  // Renewed for each phase.
  std::optional<Recorder> recorder_{std::in_place, rank_, std::vector<int>(), 0, 1};
  WeightCasts casts_;
  std::optional<WeightStream> stream_;  // during a phase
};

}  // namespace millrace::internal
