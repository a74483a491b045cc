#include "millrace/train/loop/replanner.h"

#include <fmt/format.h>

#include <algorithm>
#include <numeric>
#include <utility>
#include <vector>

#include "millrace/base/clock.h"
#include "millrace/base/text.h"
#include "millrace/comm/transfers.h"
#include "millrace/comm/world_collectives.h"
#include "millrace/runtime/recorder.h"
#include "millrace/train/coordination.h"
#include "millrace/train/state/checkpointing.h"

namespace millrace {
namespace {

// replan = "online" runs the planner after this many steps, on the times of the last few. The
// interval doubles whenever the plan stays, because all ranks wait for the planner.
constexpr int64_t kReplanInterval = 200;
constexpr int64_t kReplanMeasuredSteps = 20;

}  // namespace

int64_t in_whole_rounds(const Plan& plan, int64_t steps) {
  int64_t round = 1;
  for (const PlanStage& stage : plan.stages) {
    round = std::lcm(round, std::ssize(stage.ranks));
  }
  return (steps + round - 1) / round * round;
}

void Replanner::start() {
  replan_interval_ = kReplanInterval;
  await_first_steps();
}

void Replanner::restart() {
  replan_interval_ = broadcast(active_.world(), replan_interval_, kPatienceS);
  cancel();
  await_first_steps();
}

void Replanner::await_first_steps() {
  state_ = {};
  if (active_.config().parallel.replan != "never") {
    next_replan_ = active_.step() + in_whole_rounds(active_.run().plan, Recorder::kFirstSteps);
  }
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
    replan_interval_ = kReplanInterval;
    next_replan_ = active_.step() + in_whole_rounds(active_.run().plan, Recorder::kFirstSteps);
  } else {
    next_replan_ = active_.step() + in_whole_rounds(active_.run().plan, replan_interval_);
    active_.session().tracer().look_anew(replan_interval_ - kReplanMeasuredSteps, replan_interval_);
    replan_interval_ *= 2;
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
  const int64_t steps_left = active_.progress().expected_steps() - steps;
  state_.horizon_steps = static_cast<double>(
      steps_left > 0 ? steps_left : std::max<int64_t>(steps, kLeastHorizonSteps));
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
