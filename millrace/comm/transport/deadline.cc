#include "millrace/comm/transport/deadline.h"

#include <algorithm>

#include "millrace/base/clock.h"
#include "millrace/comm/transport/mailbox.h"

namespace millrace {

Deadline::Deadline(double start_s, double timeout_s, ActivityMonitor* activity)
    : waiting_(activity),
      activity_(activity),
      start_s_(start_s),
      timeout_s_(timeout_s),
      progress_s_(start_s),
      next_check_s_(start_s + (activity == nullptr ? timeout_s : timeout_s / kPollsPerTimeout)) {}

bool Deadline::has_passed() {
  const double now_s = monotonic_s();
  if (now_s < next_check_s_) {
    return false;
  }
  if (activity_ == nullptr) {
    return true;
  }
  // A process that was stopped or starved of CPU has not asked the others meanwhile.
  const bool was_paused = now_s - next_check_s_ > timeout_s_ / 2;
  progress_s_ = std::max(was_paused ? now_s : progress_s_, activity_->poll_progress_s());
  const double end_s = std::min(progress_s_ + timeout_s_, start_s_ + activity_->longest_wait_s());
  next_check_s_ = std::min(end_s, now_s + timeout_s_ / kPollsPerTimeout);
  return now_s >= end_s;
}

bool Deadline::sleep(std::condition_variable& changed, std::unique_lock<std::mutex>& lock) {
  const auto until = internal::deadline_after(start_s_, next_check_s_ - start_s_);
  if (changed.wait_until(lock, until) == std::cv_status::no_timeout) {
    return true;
  }
  lock.unlock();
  const bool passed = has_passed();
  lock.lock();
  return !passed;
}

}  // namespace millrace
