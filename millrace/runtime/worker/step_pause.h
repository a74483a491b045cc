// StepPause: holds a process's ranks between two steps while a callback runs. The segment goes on
// afterwards, so exchange rules and prefetching do not notice. Needs a flush. Thread-safe.
#pragma once

#include <condition_variable>
#include <cstdint>
#include <functional>
#include <map>
#include <mutex>

#include "millrace/runtime/worker/update/step_overrides.h"

namespace millrace {

class StepPause {
 public:
  // `broken`: as for StepGate. `on_paused` is called by the last rank that arrives.
  StepPause(std::size_t num_ranks, std::function<bool()> broken, std::function<void()> on_paused);

  // Called by a rank before each step. Waits for resume(), for as long as the callback takes and
  // all processes live. Returns false if the segment ends here.
  bool enter(int64_t step);
  // Those of a step that a rank has entered.
  StepOverrides overrides(int64_t step) const;

  // Whether all ranks wait, or close() was called, within `timeout_s`.
  bool wait_for_ranks(double timeout_s);
  // Allows one more step, at first step 0.
  void resume(const StepOverrides& overrides);
  // Allows no more steps.
  void close();

 private:
  const std::size_t num_ranks_;
  const std::function<bool()> broken_;
  const std::function<void()> on_paused_;
  mutable std::mutex mutex_;
  std::condition_variable resumed_;
  std::condition_variable paused_;
  int64_t num_allowed_ = 0;
  bool closed_ = false;
  struct Step {
    std::size_t num_arrived = 0;
    StepOverrides overrides;
  };
  std::map<int64_t, Step> steps_;  // from the last one that all ranks have finished
};

}  // namespace millrace
