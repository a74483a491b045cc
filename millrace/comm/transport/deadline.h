// Deadline: decides when one wait for another rank has lasted too long. For the waiting thread.
#pragma once

#include <condition_variable>
#include <mutex>

#include "millrace/comm/transport/activity.h"

namespace millrace {

class Deadline {
 public:
  // How often a deadline asks for progress within one timeout.
  static constexpr int kPollsPerTimeout = 8;

  // Without `activity`, it passes `timeout_s` after `start_s`. Otherwise it passes `timeout_s`
  // after the last progress, or at the monitor's longest wait, and is a WaitScope while it lives.
  Deadline(double start_s, double timeout_s, ActivityMonitor* activity);

  // Call it at short intervals, without a lock: it may send to other processes.
  bool has_passed();
  // Sleeps until `changed` is notified or the next check is due, and returns whether there is time
  // left. The caller tests its condition again in either case.
  bool sleep(std::condition_variable& changed, std::unique_lock<std::mutex>& lock);

  double timeout_s() const { return timeout_s_; }

 private:
  const WaitScope waiting_;
  ActivityMonitor* const activity_;
  const double start_s_;
  const double timeout_s_;
  double progress_s_;
  double next_check_s_;
};

}  // namespace millrace
