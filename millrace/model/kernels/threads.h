// Divides a kernel's work among threads that the caller supplies.
#pragma once

#include <cstdint>
#include <functional>

namespace millrace::kernels {

struct Threads {
  using Part = std::function<void(int64_t index)>;

  int64_t count = 1;
  // Calls `part` once for each index below `parts`, which is 2 to `count`, and waits for all.
  void (*run)(int64_t parts, const Part& part) = nullptr;
};

// About the floating-point operations that fit in the time of one element of a pass over memory.
inline constexpr double kElementFlops = 32;

struct Work {
  int64_t items = 0;
  double item_flops = 0;
  int64_t alignment = 1;  // of the ranges' starts
};

struct WorkRange {
  int64_t index = 0;  // below Threads::count
  int64_t first = 0;
  int64_t count = 0;

  int64_t end() const { return first + count; }
};

// Covers the items with about equal ranges, at most one per thread. Equal arguments give equal
// ranges. Work that is too small to pay for a second thread is one range, on the calling thread.
void for_ranges(const Threads& threads, const Work& work,
                const std::function<void(WorkRange)>& visit);

}  // namespace millrace::kernels
