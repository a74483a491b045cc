#include "millrace/planning/schedule/branch_schedule.h"

#include "millrace/planning/schedule/internal/given_placement.h"

namespace millrace::schedule_builtin {
namespace {

// Every rank's list is a part of one order in which each action follows those that it needs, so no
// placement can deadlock.
Schedule make_branch_schedule(const ScheduleConfig& config) {
  Schedule schedule =
      internal::placed_schedule(kBranchSchedule, config, internal::given_placement(config), true);
  for (const ActionKind kind : {ActionKind::kForward, ActionKind::kBackward}) {
    for (int microbatch = 0; microbatch < config.num_microbatches; ++microbatch) {
      for (int turn = 0; turn < schedule.num_stages; ++turn) {
        const int stage = kind == ActionKind::kForward ? turn : schedule.num_stages - 1 - turn;
        const int position = schedule.stage_ranks[stage].front();
        schedule.period.at(position).push_back(Action::of(kind, stage, microbatch));
      }
    }
  }
  return schedule;
}

StashFormula branch_peak_stash(const ScheduleConfig& config) {
  StashFormula formula{.ranks = std::vector<int>(static_cast<std::size_t>(config.num_ranks))};
  for (const std::vector<int>& positions : internal::given_placement(config)) {
    formula.ranks.at(positions.front()) += config.num_microbatches;
  }
  return formula;
}

}  // namespace

const ScheduleBuiltin branch_schedule = {
    .make = make_branch_schedule,
    .offers = [](const ScheduleConfig&) { return std::optional<std::string>(); },
    .policies = [] { return std::vector<std::string>{"flush"}; },
    .formula = [](const ScheduleConfig&, double, double) { return std::optional<SlotFormula>(); },
    .peak_stash = branch_peak_stash,
    .needs_own_plan = true,
    .config_of_plan = internal::config_with_given_placement};

}  // namespace millrace::schedule_builtin
