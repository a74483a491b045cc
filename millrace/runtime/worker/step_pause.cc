#include "millrace/runtime/worker/step_pause.h"

#include <chrono>
#include <utility>

namespace millrace {

StepPause::StepPause(std::size_t num_ranks, std::function<bool()> broken,
                     std::function<void()> on_paused)
    : num_ranks_(num_ranks), broken_(std::move(broken)), on_paused_(std::move(on_paused)) {}

bool StepPause::enter(int64_t step) {
  std::unique_lock lock(mutex_);
  if (++steps_[step].num_arrived == num_ranks_) {
    steps_.erase(steps_.begin(), steps_.lower_bound(step - 1));
    lock.unlock();
    paused_.notify_all();
    on_paused_();
    lock.lock();
  }
  while (step >= num_allowed_ && !closed_ && !broken_()) {
    resumed_.wait_for(lock, std::chrono::milliseconds(50));
  }
  return step < num_allowed_;
}

StepOverrides StepPause::overrides(int64_t step) const {
  const std::lock_guard lock(mutex_);
  return steps_.at(step).overrides;
}

bool StepPause::wait_for_ranks(double timeout_s) {
  std::unique_lock lock(mutex_);
  const auto paused = [this] { return closed_ || steps_[num_allowed_].num_arrived == num_ranks_; };
  return timeout_s > 0 ? paused_.wait_for(lock, std::chrono::duration<double>(timeout_s), paused)
                       : paused();
}

void StepPause::resume(const StepOverrides& overrides) {
  {
    const std::lock_guard lock(mutex_);
    if (num_ranks_ == 0) {
      steps_.clear();
    }
    steps_[num_allowed_++].overrides = overrides;
  }
  resumed_.notify_all();
}

void StepPause::close() {
  const std::lock_guard lock(mutex_);
  closed_ = true;
  resumed_.notify_all();
  paused_.notify_all();
}

}  // namespace millrace
