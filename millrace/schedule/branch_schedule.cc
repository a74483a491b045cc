#include "millrace/schedule/branch_schedule.h"

#include <fmt/format.h>

#include <algorithm>
#include <map>
#include <utility>

#include "millrace/base/error.h"
#include "millrace/schedule/internal/builtins.h"

namespace millrace::schedule_builtin {
namespace {

internal::Placement branch_placement(const ScheduleConfig& config) {
  if (config.stage_positions.empty()) {
    return internal::looped_placement(config.num_ranks, internal::chunks_of(config, 1));
  }
  internal::Placement placement;
  for (const int position : config.stage_positions) {
    placement.push_back({position});
  }
  return placement;
}

// Every rank's list is a part of one order in which each action follows those that it needs, so no
// placement can deadlock.
Schedule make_branch_schedule(const ScheduleConfig& config) {
  Schedule schedule =
      internal::placed_schedule(kBranchSchedule, config, branch_placement(config), true);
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
  for (const std::vector<int>& positions : branch_placement(config)) {
    formula.ranks.at(positions.front()) += config.num_microbatches;
  }
  return formula;
}

// Any two stages must have either the same ranks or none in common.
ScheduleConfig branch_schedule_config(const Plan& plan) {
  ScheduleConfig config;
  config.num_microbatches = plan.microbatches;
  config.copies = plan.max_replicas();
  std::map<std::vector<int>, int> position_of_ranks;
  std::map<int, int> stages_held;  // by position
  bool equal = true;
  for (const PlanStage& stage : plan.stages) {
    const auto next = static_cast<int>(position_of_ranks.size());
    const int position = position_of_ranks.try_emplace(stage.ranks, next).first->second;
    config.stage_positions.push_back(position);
    config.chunks = std::max(config.chunks, ++stages_held[position]);
    equal = equal && std::ssize(stage.ranks) == config.copies;
  }
  config.num_ranks = static_cast<int>(position_of_ranks.size());
  if (!equal || config.copies < 1 || config.num_ranks * config.copies != plan.num_used_ranks()) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("schedule {} needs the same number of ranks in every stage, and stages "
                            "that share a rank must list the same ranks; the plan is {}",
                            kBranchSchedule, describe(plan)));
  }
  return config;
}

}  // namespace

const ScheduleBuiltin branch_schedule = {
    .make = make_branch_schedule,
    .offers = [](const ScheduleConfig&) { return std::optional<std::string>(); },
    .policies = [] { return std::vector<std::string>{"flush"}; },
    .formula = [](const ScheduleConfig&, double, double) { return std::optional<SlotFormula>(); },
    .peak_stash = branch_peak_stash,
    .needs_own_plan = true,
    .config_of_plan = branch_schedule_config};

}  // namespace millrace::schedule_builtin
