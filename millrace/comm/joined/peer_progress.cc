#include "millrace/comm/joined/peer_progress.h"

#include <algorithm>
#include <cstdint>
#include <cstdlib>
#include <utility>

#include "millrace/base/clock.h"
#include "millrace/comm/transport/deadline.h"
#include "millrace/core/timeout.h"

namespace millrace {

// The interval is capped, because the process that asks may have a shorter timeout than this one.
PeerProgress::PeerProgress(Options options, const ActivityMonitor& own)
    : options_(std::move(options)),
      interval_s_(std::min(options_.timeout_s, kDefaultTimeoutS) / Deadline::kPollsPerTimeout / 2),
      own_(own) {}

double PeerProgress::poll() {
  query();
  return progress_s(/*with_peers=*/true);
}

// A query is empty. An answer is the number of milliseconds since the last progress.
void PeerProgress::take(int from_process, const std::string& text) {
  if (!text.empty()) {
    const double age_s = static_cast<double>(std::strtoull(text.c_str(), nullptr, 10)) / 1e3;
    const std::lock_guard lock(mutex_);
    peers_s_ = std::max(peers_s_, monotonic_s() - age_s);
    return;
  }
  // Only process 0 passes answers on. An echo would look newer by the link's latency each time.
  const bool leads = options_.process == 0;
  const double last_s = progress_s(/*with_peers=*/leads);
  options_.send(from_process, std::to_string(static_cast<int64_t>((monotonic_s() - last_s) * 1e3)));
  if (leads) {
    query();
  }
}

void PeerProgress::query() {
  {
    const std::lock_guard lock(mutex_);
    if (monotonic_s() - queried_s_ < interval_s_) {
      return;
    }
    queried_s_ = monotonic_s();
  }
  if (options_.process != 0) {
    options_.send(0, "");
    return;
  }
  for (int process = 1; process < options_.num_processes; ++process) {
    options_.send(process, "");
  }
}

double PeerProgress::progress_s(bool with_peers) {
  const std::lock_guard lock(mutex_);
  const double now_s = monotonic_s();
  if (const double since_s = now_s - measured_s_; since_s >= interval_s_) {
    // After an old reading, the data may have moved before this wait began.
    if (traffic_.has_moved() && since_s < options_.timeout_s) {
      moved_s_ = now_s;
    }
    measured_s_ = now_s;
  }
  return std::max({own_.own_progress_s(), moved_s_, with_peers ? peers_s_ : 0.0});
}

}  // namespace millrace
