#include "millrace/runtime/worker/board.h"

#include <chrono>

namespace millrace {

void StepBoard::report(int64_t step, int reporter, const LossSums& sums) {
  bool is_complete = false;
  {
    const std::lock_guard<std::mutex> lock(mutex_);
    Pending& pending = pending_[step];
    pending.by_reporter.resize(static_cast<std::size_t>(num_reporters_));
    pending.by_reporter.at(static_cast<std::size_t>(reporter)) += sums;
    pending.samples += sums.samples;
    is_complete = complete(step, pending);
    num_complete_ += is_complete ? 1 : 0;
  }
  if (is_complete) {
    changed_.notify_all();
  }
}

void StepBoard::report_norm(int64_t step, double gradient_norm) {
  bool is_complete = false;
  {
    const std::lock_guard<std::mutex> lock(mutex_);
    Pending& pending = pending_[step];
    pending.gradient_norm = gradient_norm;
    is_complete = complete(step, pending);
    num_complete_ += is_complete ? 1 : 0;
  }
  if (is_complete) {
    changed_.notify_all();
  }
}

void StepBoard::report_no_targets(int64_t step) {
  const std::lock_guard<std::mutex> lock(mutex_);
  pending_[step].has_targets = false;
}

void StepBoard::wait_for_reader() {
  constexpr std::chrono::milliseconds kLongestWait{50};
  std::unique_lock<std::mutex> lock(mutex_);
  read_.wait_for(lock, kLongestWait, [this] { return num_complete_ - next_step_ < kMostUnread; });
}

std::optional<StepSums> StepBoard::next(double timeout_s) {
  std::unique_lock<std::mutex> lock(mutex_);
  const auto ready = [&] {
    const auto it = pending_.find(next_step_);
    return it != pending_.end() && complete(next_step_, it->second);
  };
  if (timeout_s > 0) {
    changed_.wait_for(lock, std::chrono::duration<double>(timeout_s),
                      [&] { return ready() || closed_; });
  }
  if (!ready()) {
    return std::nullopt;
  }
  const auto it = pending_.find(next_step_);
  StepSums result{next_step_, {}, it->second.gradient_norm, it->second.has_targets};
  for (const LossSums& sums : it->second.by_reporter) {
    result.sums += sums;
  }
  pending_.erase(it);
  ++next_step_;
  if (num_complete_ < next_step_) {  // a step's size became known only after its last report
    num_complete_ = next_step_;
    changed_.notify_all();
  }
  read_.notify_all();
  return result;
}

bool StepBoard::wait_complete(int64_t num_steps, double timeout_s) {
  std::unique_lock<std::mutex> lock(mutex_);
  return changed_.wait_for(lock, std::chrono::duration<double>(timeout_s),
                           [&] { return num_complete_ >= num_steps; });
}

void StepBoard::close() {
  {
    const std::lock_guard<std::mutex> lock(mutex_);
    closed_ = true;
  }
  changed_.notify_all();
}

bool StepBoard::closed() const {
  const std::lock_guard<std::mutex> lock(mutex_);
  return closed_;
}

}  // namespace millrace
