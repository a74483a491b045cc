// Replanner: decides when the planner runs again under [parallel] replan, and moves the run to a
// better plan.
#pragma once

#include <cstdint>
#include <optional>

#include "millrace/core/plan.h"
#include "millrace/core/trace.h"
#include "millrace/runtime/train/loop/active_run.h"
#include "millrace/runtime/train/replan.h"

namespace millrace {

// Rounds up to a number of steps at which the rounds of all replicated stages end.
int64_t in_whole_rounds(const Plan& plan, int64_t steps);

class Replanner {
 public:
  Replanner(ActiveRun& active, const RunControl& control, const Callback& callback)
      : active_(active), control_(control), callback_(callback) {}

  // When fit() begins, and after a recovery.
  void start();
  void cancel() { next_replan_.reset(); }
  // Shortens a segment so that it ends where the planner runs.
  int64_t limit_segment(int64_t steps) const;
  // Collective, between segments. Returns whether the plan has changed.
  bool replan_if_due();

 private:
  void await_interval();
  bool change_plan(Trace measured);

  ActiveRun& active_;
  const RunControl& control_;
  const Callback& callback_;
  ReplanState state_;
  std::optional<int64_t> next_replan_;  // step at which the planner runs again
};

}  // namespace millrace
