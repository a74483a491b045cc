// RankPass: one rank's actions in one phase of a call.
//
// After a failed computation it still sends and receives every message, so that
// no rank waits and the world stays usable.
#pragma once

#include <exception>
#include <functional>
#include <map>
#include <string>
#include <utility>
#include <vector>

#include "millrace/call/call.h"
#include "millrace/runtime/batch_norm_group.h"
#include "millrace/schedule/interpret.h"

namespace millrace::internal {

class RankPass final : public ActionHandler {
 public:
  // `gradients`: as for CallRunner::run(). All arguments outlive the object.
  RankPass(Call& call, CallPhase phase, const std::vector<Tensors>& gradients,
           Communicator& communicator);

  void run();  // on the rank's thread; throws only if communication fails

  std::exception_ptr failure() const { return failure_; }
  // Each local stage's gradient sums, with the names of their weights.
  const std::vector<std::pair<std::string, at::Tensor>>& sums() const { return named_sums_; }

  void forward(const Action& action) override;
  void backward(const Action& action) override;
  void input_gradient(const Action& action) override { backward(action); }
  void weight_gradient(const Action& action) override;
  void send(const Action& action) override;
  void receive(const Action& action) override;
  // The runner adds the replicas' gradients, and the caller updates the weights.
  void reduce(const Action& /*action*/) override {}
  void norm(const Action& /*action*/) override {}
  void step(const Action& /*action*/) override {}
  void gather(const Action& /*action*/) override {}
  void free(const Action& /*action*/) override {}
  bool enter_step(int64_t /*step*/) override { return true; }

 private:
  bool is_in_phase(const Action& action) const;
  bool is_reused_weight(const at::Tensor& tensor) const;  // or a view of one
  void unless_failed(const std::function<void()>& work);
  void for_microbatches(const Action& action, const std::function<void(int64_t, CallSlot&)>& work);
  void prepare_stage(int index, const CallStage& own);
  Tensors run_layers(int stage, int64_t microbatch, CallSlot& slot, bool backward_follows);
  CallSlot* local_slot(int stage, int64_t microbatch);  // null if another rank runs it
  Neighbours neighbours(int stage);

  Call& call_;
  CallPhase phase_;
  const std::vector<Tensors>& gradients_;
  Communicator& communicator_;
  const std::map<int, CallStage>& stages_;
  Recompute recompute_;
  std::map<int, WeightViews> weights_;  // by stage
  std::map<int, WeightViews> sums_;
  std::map<int, BatchNormGroup> batch_norm_;
  std::vector<std::pair<std::string, at::Tensor>> named_sums_;
  bool repeats_weights_ = false;  // several passes read each weight
  bool stopped_ = false;          // by a failure here or on another rank
  std::exception_ptr failure_;
};

}  // namespace millrace::internal
