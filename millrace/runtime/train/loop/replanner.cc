#include "millrace/runtime/train/loop/replanner.h"

#include <fmt/format.h>

#include <algorithm>
#include <numeric>
#include <utility>
#include <vector>

#include "millrace/base/clock.h"
#include "millrace/base/text.h"
#include "millrace/comm/transfers.h"
#include "millrace/comm/world_collectives.h"
#include "millrace/runtime/train/coordination.h"
#include "millrace/runtime/train/state/checkpointing.h"

namespace millrace {
namespace {

constexpr int64_t kReplanMeasuredSteps = 20;  // at the end of each interval

}  // namespace

int64_t in_whole_rounds(const Plan& plan, int64_t steps) {
  int64_t round = 1;
  for (const PlanStage& stage : plan.stages) {
    round = std::lcm(round, std::ssize(stage.ranks));
  }
  return (steps + round - 1) / round * round;
}

void Replanner::start() {
  state_ = {};
  cancel();
  if (active_.config().parallel.replan != "never") {
    await_interval();
  }
}

void Replanner::await_interval() {
  next_replan_ = active_.step() + in_whole_rounds(active_.run().plan, state_.policy.interval());
}

int64_t Replanner::limit_segment(int64_t steps) const {
  return next_replan_ ? std::min(steps, *next_replan_ - active_.step()) : steps;
}

bool Replanner::replan_if_due() {
  if (!next_replan_ || active_.step() < *next_replan_) {
    return false;
  }
  if (active_.session().state().has_aliases() || control_.update) {
    callback_.on_note("the run keeps its plan, because the caller shares or updates its weights");
    cancel();
    return false;
  }
  const std::optional<Trace> measured = active_.session().tracer().all_recent_steps();
  const bool changed = measured && change_plan(*measured);
  if (active_.config().parallel.replan == "once") {
    cancel();
  } else if (changed) {
    state_.policy.begin_layout();
    await_interval();
  } else {
    state_.policy.next_interval();
    await_interval();
    const int64_t interval = state_.policy.interval();
    active_.session().tracer().look_anew(interval - kReplanMeasuredSteps, interval);
  }
  return changed;
}

// Weights, optimizer state and running statistics carry over; per-replica state does not.
bool Replanner::change_plan(Trace measured) {
  if (World* world = active_.processes()) {
    const double since_s = monotonic_s() - kReplanMeasuredSteps * measured.step_s;
    measured.transfers =
        join_arrivals(all_gather(world, world->counters().arrivals().since(since_s), kPatienceS));
  }
  const int64_t steps = active_.step();
  state_.horizon_steps = replan_horizon(steps, active_.progress().expected_steps() - steps);
  std::optional<Replan> found;
  try {
    found = replan(active_.run(), measured, active_.processes(), state_);
  } catch (const Error& error) {
    callback_.on_note(
        fmt::format("the run keeps its plan, because replanning failed: {}", error.message()));
  }
  if (!found) {
    return false;
  }
  callback_.on_note(fmt::format(
      "after step {} the plan becomes {}, and was {}: predicted {} per step instead of {}",
      active_.step(), describe(found->run.plan), describe(active_.run().plan),
      format_seconds(found->run.predicted.step_s), format_seconds(found->before_s)));
  std::vector<StatePiece> state = take_state(active_.session());
  active_.set_run(std::move(found->run));
  callback_.on_replan(active_.run().plan);
  active_.restart_session(session_setup(active_.run(), active_.processes()), std::move(state));
  return true;
}

}  // namespace millrace
