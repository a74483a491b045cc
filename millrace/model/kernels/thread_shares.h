// Divides work among threads of unequal speed: on cores of two kinds, or on a shared host.
#pragma once

#include <functional>
#include <span>
#include <vector>

#include "millrace/model/kernels/threads.h"

namespace millrace::kernels {

// Moving averages of the threads' relative speeds.
class ThreadShares {
 public:
  explicit ThreadShares(int64_t threads) : speeds_(threads, 1) {}

  int64_t size() const { return std::ssize(speeds_); }
  // One range per thread, none of them empty. The work must have that many aligned units.
  std::vector<WorkRange> divide(const Work& work) const;
  void record(std::span<const WorkRange> ranges, std::span<const double> seconds);

 private:
  std::vector<double> speeds_;
};

// Like for_ranges(), but large work is divided by the speeds that the calling thread's team had in
// recent calls. The result of `visit` must not depend on the division.
void for_balanced_ranges(const Threads& threads, const Work& work,
                         const std::function<void(WorkRange)>& visit);

}  // namespace millrace::kernels
