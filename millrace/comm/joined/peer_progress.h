// PeerProgress: finds out when any process of a world last computed or moved data. Thread-safe.
//
// Only a process with a long wait sends anything. It queries process 0, which answers with what it
// knows and queries all others in turn. An answer is an age, so the hosts' clocks need not agree.
#pragma once

#include <functional>
#include <limits>
#include <mutex>
#include <string>

#include "millrace/comm/control/traffic_meter.h"
#include "millrace/comm/transport/activity.h"

namespace millrace {

class PeerProgress {
 public:
  struct Options {
    int process = 0;
    int num_processes = 1;
    double timeout_s = 0;
    // Has take() called with `text` in another process. Must not block.
    std::function<void(int process, const std::string& text)> send;
  };

  // `own` outlives this.
  PeerProgress(Options options, const ActivityMonitor& own);

  // Queries the others, and returns the time of the last progress that is known so far.
  double poll();
  void take(int from_process, const std::string& text);

 private:
  static constexpr double kNever = -std::numeric_limits<double>::infinity();

  void query();
  double progress_s(bool with_peers);

  const Options options_;
  const double interval_s_;  // the least time between two queries, or two readings of traffic_
  const ActivityMonitor& own_;
  std::mutex mutex_;  // not held while sending
  TrafficMeter traffic_;
  double measured_s_ = kNever;
  double queried_s_ = kNever;
  double moved_s_ = 0;
  double peers_s_ = 0;
};

}  // namespace millrace
