// ActivityMonitor: tells a slow run from a deadlocked one, for timeouts that follow progress.
// Each world has one per process. Thread-safe.
//
// A process makes progress while one of its ranks' threads works, or while none of its threads
// waits for another rank, since it is then busy outside its ranks.
#pragma once

#include <atomic>
#include <functional>

namespace millrace {

class ActivityMonitor {
 public:
  // Bounds a wait for a rank that computes for ever.
  static constexpr double kLongestWaitS = 24 * 3600;

  explicit ActivityMonitor(double longest_wait_s = kLongestWaitS)
      : longest_wait_s_(longest_wait_s) {}

  // The monitor for which the calling thread works, or null.
  static ActivityMonitor* of_this_thread();

  // Adds the progress of other processes. `poll` returns its last known time, and must not block.
  // Call this before any thread waits.
  void watch_peers(std::function<double()> poll);

  // The time of the last progress, on the scale of monotonic_s(): of this process, and of any.
  double own_progress_s() const;
  double poll_progress_s() const;
  double longest_wait_s() const { return longest_wait_s_; }

 private:
  friend class WorkScope;
  friend class WaitScope;

  const double longest_wait_s_;
  std::function<double()> poll_peers_;
  std::atomic<int> num_working_{0};
  std::atomic<int> num_waiting_{0};
  std::atomic<double> worked_s_{0};  // when a thread last stopped working or began to wait
};

// While it lives, the calling thread works for a rank, except inside a WaitScope. Both scopes do
// nothing if `monitor` is null.
class WorkScope {
 public:
  explicit WorkScope(ActivityMonitor* monitor);
  ~WorkScope();
  WorkScope(const WorkScope&) = delete;
  WorkScope& operator=(const WorkScope&) = delete;

 private:
  ActivityMonitor* const monitor_;  // null also if the thread works for it already
  ActivityMonitor* const outer_;
};

// While it lives, the calling thread waits for another rank, or for a thread that may do so.
class WaitScope {
 public:
  explicit WaitScope(ActivityMonitor* monitor);
  ~WaitScope();
  WaitScope(const WaitScope&) = delete;
  WaitScope& operator=(const WaitScope&) = delete;

 private:
  ActivityMonitor* const monitor_;
  const bool interrupts_work_;
};

}  // namespace millrace
