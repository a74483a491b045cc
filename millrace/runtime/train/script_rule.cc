#include "millrace/runtime/train/script_rule.h"

#include <ATen/ops/sub.h>
#include <ATen/ops/zeros_like.h>

#include <chrono>
#include <utility>

#include "millrace/planning/collective/codec.h"
#include "millrace/runtime/stage/failure.h"

namespace millrace {

ScriptRule::ScriptRule(const WorldPlace& place, const RunConfig& config, const at::Tensor& weights,
                       std::vector<WeightMatrix> matrices, KeptTensors saved)
    : membership_(place),
      gradient_(at::zeros_like(weights)),
      current_(weights.clone()),
      weights_(weights.clone()),
      rule_gradient_(at::zeros_like(weights)),
      target_(weights.clone()) {
  MILLRACE_CHECK(place.num_processes > 1 && weights.is_cpu() && weights.dim() == 1);
  const ParallelConfig& keys = config.parallel;
  membership_.join(keys, keys.timeout(), keys.rule + keys.codec + to_json(config.rule_options, -1));
  JoinedWorld& world = *membership_.joined();
  if (keys.codec != "none") {
    world.reduce_by({}, make_codec(keys));
  }
  ExchangeSetup setup{.rule = keys.rule,
                      .rule_options = config.rule_options,
                      .replicas = {},
                      .nodes = {},
                      .dtype = weights.scalar_type(),
                      .elements = weights.numel(),
                      .matrices = std::move(matrices)};
  for (int process = 0; process < place.num_processes; ++process) {
    setup.replicas.push_back(process);
    setup.nodes.push_back(process);
  }
  communicator_ = world.communicator(place.process);
  try {
    exchange_.emplace(setup, *communicator_);
    LoadingMemory memory(std::move(saved));
    exchange_->keep(current_, memory);
    exchange_->begin(current_);
  } catch (...) {
    world.abort(error_of(std::current_exception()));
    throw;
  }
}

ScriptRule::~ScriptRule() {
  const std::lock_guard lock(mutex_);
  is_ending_ = true;
  changed_.notify_all();
  if (!has_left_) {
    communicator_->abort(Error(ErrorCode::kPeerLost, "a process has ended during training"));
  }
}

void ScriptRule::set_state(State state) {
  const std::lock_guard lock(mutex_);
  state_ = state;
  changed_.notify_all();
}

void ScriptRule::start(std::function<void()> work) {
  MILLRACE_CHECK(wait(0) == State::kDone, "the rule's previous update has not ended");
  set_state(State::kBusy);
  thread_.start([this, own = std::move(work)] {
    try {
      own();
    } catch (...) {
      communicator_->abort(error_of(std::current_exception()));
      const std::lock_guard lock(mutex_);
      failure_ = std::current_exception();
    }
    set_state(State::kDone);
  });
}

// The rule's OptimizerStep.
void ScriptRule::await_script_step(const at::Tensor& current, at::Tensor& target,
                                   at::Tensor& gradient, double samples, bool delta_only) {
  gradient_.copy_(gradient).div_(samples);
  gradient.zero_();
  set_state(State::kWantsStep);
  std::unique_lock lock(mutex_);
  changed_.wait(lock, [this] { return state_ != State::kWantsStep || is_ending_; });
  if (is_ending_) {
    throw Error(ErrorCode::kInterrupted, "the script has ended during its optimizer's step");
  }
  lock.unlock();
  delta_only ? at::sub_out(target, weights_, current) : target.copy_(weights_);
}

KeptTensors ScriptRule::save() {
  MILLRACE_CHECK(wait(0) == State::kDone && exchange_, "the rule is not between updates");
  SavingMemory memory;
  exchange_->keep(current_, memory);
  return memory.take();
}

void ScriptRule::start_update(int64_t step, double lr) {
  const auto processes = static_cast<double>(communicator_->world_size());
  start([this, update = Update{step, processes, 1, lr}] {
    rule_gradient_.copy_(gradient_);
    const StageTensors tensors{rule_gradient_, current_, target_};
    Transfer transfer;
    exchange_->reduce(update, tensors, transfer);
    exchange_->step(update, tensors, std::bind_front(&ScriptRule::await_script_step, this),
                    transfer);
    weights_.copy_(target_);
  });
}

// Gradients that are still on their way are dropped, because the script makes no more steps.
void ScriptRule::start_finish() {
  start([this] {
    const auto skip_step = [](const at::Tensor& current, at::Tensor& target, at::Tensor& gradient,
                              double /*samples*/, bool delta_only) {
      gradient.zero_();
      delta_only ? target.zero_() : target.copy_(current);
    };
    Transfer transfer;
    exchange_->finish({rule_gradient_, current_, current_}, skip_step, transfer);
    const at::Tensor agreed = exchange_->settle(current_);
    weights_.copy_(agreed.defined() ? agreed : current_);
    exchange_.reset();
    membership_.leave();
    const std::lock_guard lock(mutex_);
    has_left_ = true;
  });
}

void ScriptRule::give_step() {
  MILLRACE_CHECK(wait(0) == State::kWantsStep, "the rule wants no step");
  set_state(State::kBusy);
}

ScriptRule::State ScriptRule::wait(double seconds) {
  std::unique_lock lock(mutex_);
  changed_.wait_for(lock, std::chrono::duration<double>(seconds),
                    [this] { return state_ != State::kBusy; });
  if (failure_) {
    std::rethrow_exception(failure_);
  }
  return state_;
}

}  // namespace millrace
