#include "millrace/planning/schedule/placed_schedules.h"

#include <algorithm>
#include <cstdint>
#include <initializer_list>
#include <vector>

#include "millrace/planning/schedule/internal/given_placement.h"

namespace millrace::schedule_builtin {
namespace {

// In turn t, a stage runs the forward of microbatch t + lead and the backward of t - lag.
struct TurnOffsets {
  int64_t lead = 0;
  int64_t lag = 0;
};

// A stage keeps one microbatch more in flight than under 1F1B, which hides the time of its
// messages. A first stage that shares its rank with the last keeps twice as many, so that the rank
// never waits for it.
TurnOffsets turn_offsets(const internal::Placement& placement, int stage) {
  const int64_t depth = std::ssize(placement) - 1 - stage;
  if (depth == 0) {
    return {};
  }
  if (stage == 0 && placement.front() == placement.back()) {
    return {depth + 1, depth + 1};
  }
  return {(depth + 1) / 2, depth / 2 + 1};
}

bool is_breadth_first(const internal::Placement& placement) {
  return std::ranges::adjacent_find(placement) != placement.end();
}

// With `alternates`, the last stage follows each forward pass with its backward pass.
void add_breadth_first(Schedule& schedule, const internal::Placement& placement, int microbatches,
                       bool alternates) {
  const auto add = [&](int stage, std::initializer_list<ActionKind> kinds) {
    for (int microbatch = 0; microbatch < microbatches; ++microbatch) {
      for (const ActionKind kind : kinds) {
        schedule.period.at(placement[stage].front()).push_back(Action::of(kind, stage, microbatch));
      }
    }
  };
  const int separate = schedule.num_stages - (alternates ? 1 : 0);
  for (int stage = 0; stage < separate; ++stage) {
    add(stage, {ActionKind::kForward});
  }
  if (alternates) {
    add(separate, {ActionKind::kForward, ActionKind::kBackward});
  }
  for (int stage = separate - 1; stage >= 0; --stage) {
    add(stage, {ActionKind::kBackward});
  }
}

// Returns the turns by which a stage postpones its weight gradients. As in ZB-H1, that is as many
// as it would be idle at the end of the step.
int64_t weight_gradient_lag(const internal::Placement& placement, int stage) {
  return placement[stage] == placement.front() ? 0 : stage;
}

// Neither offset grows along the chain. Every rank's list is therefore a part of one order in which
// each action follows those that it needs, and no placement can deadlock.
Schedule schedule_in_turns(const char* name, const ScheduleConfig& config, bool alternates,
                           bool splits) {
  const internal::Placement placement = internal::given_placement(config);
  Schedule schedule = internal::placed_schedule(name, config, placement, true);
  if (is_breadth_first(placement)) {
    add_breadth_first(schedule, placement, config.num_microbatches, alternates);
    return schedule;
  }
  const int64_t microbatches = config.num_microbatches;
  const int64_t delay = alternates ? 0 : microbatches;
  const auto add = [&](ActionKind kind, int stage, int64_t microbatch) {
    if (microbatch >= 0 && microbatch < microbatches) {
      schedule.period.at(placement[stage].front()).push_back(Action::of(kind, stage, microbatch));
    }
  };
  const TurnOffsets most = turn_offsets(placement, 0);
  const ActionKind backward = splits ? ActionKind::kInputGradient : ActionKind::kBackward;
  const int64_t turns = microbatches + delay + most.lag + schedule.num_stages;
  for (int64_t turn = -most.lead; turn < turns; ++turn) {
    for (int stage = 0; stage < schedule.num_stages; ++stage) {
      add(ActionKind::kForward, stage, turn + turn_offsets(placement, stage).lead);
    }
    for (int stage = schedule.num_stages - 1; stage >= 0; --stage) {
      add(backward, stage, turn - delay - turn_offsets(placement, stage).lag);
    }
    for (int stage = schedule.num_stages - 1; splits && stage >= 0; --stage) {
      const int64_t lag =
          turn_offsets(placement, stage).lag + weight_gradient_lag(placement, stage);
      add(ActionKind::kWeightGradient, stage, turn - delay - lag);
    }
  }
  return schedule;
}

StashFormula stash_in_turns(const ScheduleConfig& config, bool alternates, bool splits) {
  const internal::Placement placement = internal::given_placement(config);
  StashFormula formula{.ranks = std::vector<int>(config.num_ranks), .exact = !alternates};
  for (int stage = 0; stage < std::ssize(placement); ++stage) {
    const auto [lead, lag] = turn_offsets(placement, stage);
    const bool takes_turns =
        alternates && (!is_breadth_first(placement) || stage + 1 == std::ssize(placement));
    const int64_t turns = lead + lag + 1 + (splits ? weight_gradient_lag(placement, stage) : 0);
    formula.ranks.at(placement[stage].front()) +=
        takes_turns ? std::min(config.num_microbatches, static_cast<int>(turns))
                    : config.num_microbatches;
  }
  return formula;
}

ScheduleBuiltin builtin_in_turns(const char* name, bool alternates, bool splits) {
  return {
      .make =
          [=](const ScheduleConfig& of) { return schedule_in_turns(name, of, alternates, splits); },
      .offers = [](const ScheduleConfig&) { return std::optional<std::string>(); },
      .policies = [] { return std::vector<std::string>{"flush"}; },
      .formula = [](const ScheduleConfig&, double, double) { return std::optional<SlotFormula>(); },
      .peak_stash =
          [=](const ScheduleConfig& of) { return stash_in_turns(of, alternates, splits); },
      .needs_own_plan = true,
      .config_of_plan = internal::config_with_given_placement};
}

}  // namespace

const ScheduleBuiltin placed_one_f_one_b = builtin_in_turns(kPlacedOneFOneB, true, false);
const ScheduleBuiltin placed_gpipe = builtin_in_turns(kPlacedGpipe, false, false);
const ScheduleBuiltin placed_split_one_f_one_b = builtin_in_turns(kPlacedSplitOneFOneB, true, true);
const ScheduleBuiltin placed_split_gpipe = builtin_in_turns(kPlacedSplitGpipe, false, true);

}  // namespace millrace::schedule_builtin
