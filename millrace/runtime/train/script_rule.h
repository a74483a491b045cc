// ScriptRule: runs an exchange rule around a script's own optimizer, in processes that each have
// their own weights.
//
// An update runs on a thread of this object. Where the rule would call the optimizer, that thread
// waits while the script makes its step. All tensors are vectors on the host, of one size and
// dtype. Use it from one thread at a time.
#pragma once

#include <ATen/core/Tensor.h>

#include <condition_variable>
#include <cstdint>
#include <exception>
#include <functional>
#include <memory>
#include <mutex>
#include <optional>
#include <vector>

#include "millrace/comm/exchange/background.h"
#include "millrace/comm/exchange/exchange.h"
#include "millrace/comm/exchange/kept_memory.h"
#include "millrace/core/run_config.h"
#include "millrace/runtime/train/membership.h"

namespace millrace {

class ScriptRule {
 public:
  enum class State {
    kBusy,
    kWantsStep,  // give_step() must follow
    kDone,       // weights() has the result
  };

  // Joins the other processes. `config` has the rule, its options, the codec and the timeout.
  // `saved` is what save() gave. If it is empty, `weights` must be equal in all processes. Throws
  // what Membership::join(), Exchange and LoadingMemory throw.
  ScriptRule(const WorldPlace& place, const RunConfig& config, const at::Tensor& weights,
             std::vector<WeightMatrix> matrices, KeptTensors saved);
  // Ends the others' waits, unless it has finished.
  ~ScriptRule();
  ScriptRule(const ScriptRule&) = delete;
  ScriptRule& operator=(const ScriptRule&) = delete;

  // Fill these two before an update. The gradient is the mean over this process's samples, and all
  // processes count alike. When the rule wants a step, it is the one to apply.
  const at::Tensor& gradient() const { return gradient_; }
  const at::Tensor& current() const { return current_; }
  // Fill it with the weights after the optimizer's step, before give_step(). When the rule is done,
  // it has the weights to go on with.
  const at::Tensor& weights() const { return weights_; }

  // Copies the rule's state between updates, and so within its one segment. The other processes
  // need not call it.
  KeptTensors save();

  void start_update(int64_t step, double lr);
  // Takes in what is on its way, and agrees with the others on one model. The rule wants no step.
  void start_finish();
  void give_step();
  // Waits at most so long for a state other than kBusy. Throws what the rule has thrown.
  State wait(double seconds);

 private:
  void start(std::function<void()> work);
  void set_state(State state);
  void await_script_step(const at::Tensor& current, at::Tensor& target, at::Tensor& gradient,
                         double samples, bool delta_only);

  Membership membership_;
  std::unique_ptr<Communicator> communicator_;
  std::optional<Exchange> exchange_;
  at::Tensor gradient_;
  at::Tensor current_;
  at::Tensor weights_;
  at::Tensor rule_gradient_;  // these two are the rule's own
  at::Tensor target_;
  std::mutex mutex_;
  std::condition_variable changed_;
  State state_ = State::kDone;  // these four are guarded by mutex_
  bool is_ending_ = false;
  bool has_left_ = false;
  std::exception_ptr failure_;
  Background thread_;  // last, so that it ends first
};

}  // namespace millrace
