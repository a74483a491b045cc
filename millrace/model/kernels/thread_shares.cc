#include "millrace/model/kernels/thread_shares.h"

#include <algorithm>
#include <cmath>
#include <numeric>

#include "millrace/base/clock.h"

namespace millrace::kernels {

std::vector<WorkRange> ThreadShares::divide(const Work& work) const {
  const int64_t units = (work.items + work.alignment - 1) / work.alignment;
  const double total = std::accumulate(speeds_.begin(), speeds_.end(), 0.0);
  std::vector<WorkRange> ranges;
  double share = 0;
  for (int64_t index = 0, end = 0; index < size(); ++index) {
    const int64_t first = end * work.alignment;
    share += speeds_[index];
    end = std::clamp<int64_t>(std::llround(share / total * static_cast<double>(units)), end + 1,
                              units - (size() - 1 - index));
    ranges.push_back({index, first, std::min(work.items, end * work.alignment) - first});
  }
  return ranges;
}

void ThreadShares::record(std::span<const WorkRange> ranges, std::span<const double> seconds) {
  constexpr double kGain = 0.4;
  constexpr double kMostChange =
      1.25;  // a thread that was interrupted once keeps most of its share
  if (std::ranges::min(seconds) <= 0) {
    return;
  }
  const auto rate = [&](int64_t i) { return static_cast<double>(ranges[i].count) / seconds[i]; };
  double mean = 0;
  for (int64_t i = 0; i < size(); ++i) {
    mean += rate(i) / static_cast<double>(size());
  }
  for (int64_t i = 0; i < size(); ++i) {
    double& speed = speeds_[i];
    speed += kGain * (std::clamp(rate(i) / mean, speed / kMostChange, speed * kMostChange) - speed);
  }
}

void for_balanced_ranges(const Threads& threads, const Work& work,
                         const std::function<void(WorkRange)>& visit) {
  constexpr double kLeastTimedFlops = 2e7;  // per thread
  if (threads.count < 2 || work.items < 4 * work.alignment * threads.count ||
      static_cast<double>(work.items) * work.item_flops <
          kLeastTimedFlops * static_cast<double>(threads.count)) {
    for_ranges(threads, work, visit);
    return;
  }
  thread_local ThreadShares shares(0);
  if (shares.size() != threads.count) {
    shares = ThreadShares(threads.count);
  }
  const std::vector<WorkRange> ranges = shares.divide(work);
  std::vector<double> seconds(ranges.size());
  threads.run(threads.count, [&](int64_t index) {
    const double start_s = monotonic_s();
    visit(ranges[index]);
    seconds[index] = monotonic_s() - start_s;
  });
  shares.record(ranges, seconds);
}

}  // namespace millrace::kernels
