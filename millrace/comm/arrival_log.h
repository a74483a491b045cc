// ArrivalLog: the latest frames that have reached a process from the others, with their times.
#pragma once

#include <cstddef>
#include <cstdint>
#include <deque>
#include <mutex>
#include <vector>

namespace millrace {

// Plain bytes, which may be sent to another process of the world.
struct FrameArrival {
  static constexpr int32_t kNote = -1;

  double sent_s = 0;     // when it was queued, by the sender's clock
  double arrived_s = 0;  // when it was complete, by the receiver's clock
  int64_t bytes = 0;
  int32_t from_process = 0;
  int32_t kind = kNote;  // or that of its MessageTag
};

// Any thread.
class ArrivalLog {
 public:
  void add(const FrameArrival& arrival) {
    constexpr std::size_t kMostArrivals = 8192;
    const std::lock_guard lock(mutex_);
    if (arrivals_.size() == kMostArrivals) {
      arrivals_.pop_front();
    }
    arrivals_.push_back(arrival);
  }

  std::vector<FrameArrival> since(double time_s) const {
    const std::lock_guard lock(mutex_);
    auto first = arrivals_.end();
    while (first != arrivals_.begin() && (first - 1)->arrived_s >= time_s) {
      --first;
    }
    return {first, arrivals_.end()};
  }

 private:
  mutable std::mutex mutex_;
  std::deque<FrameArrival> arrivals_;
};

}  // namespace millrace
