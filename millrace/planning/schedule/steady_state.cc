#include "millrace/planning/schedule/steady_state.h"

#include <limits>
#include <numeric>
#include <optional>
#include <utility>

#include "millrace/planning/schedule/lower.h"
#include "millrace/planning/schedule/registry.h"

namespace millrace {
namespace {

// The fewest steps after which both the schedule and the rounds of all stages repeat.
int64_t steps_of_period(const Schedule& schedule, const Plan& plan) {
  int64_t microbatches = std::lcm(schedule.period_microbatches, schedule.num_microbatches);
  for (const PlanStage& stage : plan.stages) {
    microbatches = std::lcm(microbatches, std::ssize(stage.ranks) / plan.parts_of(stage));
  }
  return std::max<int64_t>(1, microbatches / schedule.num_microbatches);
}

// An upper bound on the steps between a forward pass and its backward pass, and between a pass and
// the update that made its weights.
int64_t steps_in_flight(const Schedule& schedule) {
  int64_t last = 0;
  for (const ActionLists* part : {&schedule.prologue, &schedule.period, &schedule.epilogue}) {
    for (const ActionList& list : *part) {
      for (const Action& action : list) {
        last = std::max(last, action.last);
      }
    }
  }
  return std::max<int64_t>(last / schedule.num_microbatches + 1, schedule.num_stages);
}

std::size_t first_action_from(const ActionList& list, int64_t microbatch) {
  const auto found = std::ranges::find_if(
      list, [microbatch](const Action& action) { return action.first >= microbatch; });
  return static_cast<std::size_t>(found - list.begin());
}

bool period_recurs(const ActionList& list, SteadyState::Span period, const SteadyState& steady) {
  const std::size_t size = period.end - period.begin;
  if (period.end + size > list.size() || (size == 0 && !list.empty())) {
    return false;
  }
  for (std::size_t i = period.begin; i < period.end; ++i) {
    if (list[i + size] != steady.advanced(list[i], 1)) {
      return false;
    }
  }
  return true;
}

// Nothing if the period that follows `microbatches` in the lists differs from theirs.
std::optional<SteadyState> find_steady_state(const LoweredSchedule& lowered,
                                             const Repetition& microbatches) {
  SteadyState steady{.microbatches = microbatches};
  for (const ActionList& list : lowered.ranks) {
    steady.periods.push_back({first_action_from(list, microbatches.first),
                              first_action_from(list, microbatches.first + microbatches.length)});
  }
  for (int stage = 0; stage < lowered.num_stages; ++stage) {
    const auto rank =
        static_cast<std::size_t>(lowered.stage_ranks[static_cast<std::size_t>(stage)].front());
    int64_t updates = 0;
    for (std::size_t i = steady.periods[rank].begin; i < steady.periods[rank].end; ++i) {
      const Action& action = lowered.ranks[rank][i];
      updates += action.kind == ActionKind::kStep && action.stage == stage ? 1 : 0;
    }
    if (updates == 0) {
      return std::nullopt;
    }
    steady.versions.push_back({.first = microbatches.first / microbatches.length * updates,
                               .length = updates,
                               .repeats = microbatches.repeats});
  }
  for (std::size_t rank = 0; rank < lowered.ranks.size(); ++rank) {
    if (!period_recurs(lowered.ranks[rank], steady.periods[rank], steady)) {
      return std::nullopt;
    }
  }
  return steady;
}

}  // namespace

Action SteadyState::advanced(Action action, int64_t count) const {
  if (count == 0) {
    return action;
  }
  if (action.first != kNone) {
    action.first += count * microbatches.length;
    action.last += count * microbatches.length;
  }
  if (action.version != kNone) {
    action.version += count * versions[static_cast<std::size_t>(action.stage)].length;
  }
  return action;
}

SteadyState plain_steady_state(const LoweredSchedule& lowered) {
  const int64_t repeats = lowered.flush ? std::numeric_limits<int64_t>::max() : 0;
  SteadyState steady{.microbatches = {.length = lowered.microbatches_per_step, .repeats = repeats}};
  steady.versions.assign(static_cast<std::size_t>(lowered.num_stages),
                         {.first = 1, .length = 1, .repeats = repeats});
  for (const ActionList& list : lowered.ranks) {
    steady.periods.push_back({0, list.size()});
  }
  return steady;
}

LoweredSegment lower_segment(const Schedule& schedule, const Plan& plan, int64_t num_steps,
                             const std::vector<StageLink>& links, bool clips) {
  if (!schedule.flush) {
    const int64_t period = steps_of_period(schedule, plan);
    int64_t in_flight = steps_in_flight(schedule);
    if (const ScheduleBuiltin* builtin = registered_schedule(schedule.name);
        builtin != nullptr && builtin->extra_steps_in_flight) {
      in_flight += builtin->extra_steps_in_flight(plan);
    }
    // While the repeated period runs, even the oldest weights in use must be past the warm-up.
    const int64_t first = (2 * in_flight / period + 2) * period;
    // It is followed by a period to compare it with, and by all readers of its weights.
    const int64_t least = first + 3 * period + in_flight;
    if (const int64_t repeats = (num_steps - least) / period; repeats > 0) {
      LoweredSchedule lowered = lower(schedule, plan, num_steps - repeats * period, links, clips);
      const int64_t size = schedule.num_microbatches;
      if (auto steady = find_steady_state(lowered, {first * size, period * size, repeats})) {
        return {std::move(lowered), std::move(*steady)};
      }
    }
  }
  LoweredSchedule lowered = lower(schedule, plan, num_steps, links, clips);
  SteadyState steady = plain_steady_state(lowered);
  TransferOrder transfers = order_transfers(lowered);
  return {std::move(lowered), std::move(steady), std::move(transfers)};
}

}  // namespace millrace
