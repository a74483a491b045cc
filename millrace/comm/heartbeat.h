// When to send heartbeats, and which processes have been silent for too long. Time in which this
// process did not run (stopped, swapped out, starved of CPU) is not counted against the others.
// For one thread.
#pragma once

#include <algorithm>
#include <cstddef>
#include <vector>

namespace millrace {

class HeartbeatClock {
 public:
  HeartbeatClock(int num_processes, double timeout_s, double now_s)
      : timeout_s_(timeout_s),
        interval_s_(std::clamp(timeout_s / 10, 0.001, 0.5)),
        last_tick_s_(now_s),
        next_beat_s_(now_s),
        heard_s_(static_cast<std::size_t>(num_processes)) {}

  // Advances the clock, and returns whether a heartbeat is to be sent now.
  bool tick(double now_s) {
    running_s_ += std::min(now_s - last_tick_s_, 2 * interval_s_);
    last_tick_s_ = now_s;
    if (now_s < next_beat_s_) {
      return false;
    }
    next_beat_s_ = now_s + interval_s_;
    return true;
  }

  double next_beat_s() const { return next_beat_s_; }  // call tick() by then
  double timeout_s() const { return timeout_s_; }

  void heard(int process) { heard_s_.at(static_cast<std::size_t>(process)) = running_s_; }
  double silence_s(int process) const {
    return running_s_ - heard_s_.at(static_cast<std::size_t>(process));
  }
  bool is_silent(int process) const { return silence_s(process) > timeout_s_; }
  void add_process() { heard_s_.push_back(running_s_); }

 private:
  double timeout_s_;
  double interval_s_;
  double last_tick_s_;
  double next_beat_s_;
  double running_s_ = 0;         // how long this process has run
  std::vector<double> heard_s_;  // running_s_ at each process's last sign of life
};

}  // namespace millrace
