#include "millrace/methods/gnn/graph_schedule.h"

#include <fmt/format.h>

#include <algorithm>
#include <utility>

#include "millrace/base/error.h"
#include "millrace/schedule/internal/builtins.h"

namespace millrace {
namespace {

std::vector<int> graph_group_sizes(const ScheduleConfig& config) {
  return config.group_sizes.empty() ? std::vector<int>(static_cast<std::size_t>(config.num_ranks),
                                                       internal::chunks_of(config, 1))
                                    : config.group_sizes;
}

ActionList graph_rank_order(int first_stage, int num_stages, int num_chunks) {
  ActionList list;
  for (int chunk = 0; chunk < num_chunks; ++chunk) {
    for (int stage = first_stage; stage < first_stage + num_stages; ++stage) {
      list.push_back(Action::of(ActionKind::kForward, stage, chunk));
    }
  }
  for (std::size_t i = list.size(); i-- > 0;) {
    list.push_back(Action::of(ActionKind::kBackward, list[i].stage, list[i].first));
  }
  return list;
}

Schedule make_graph_schedule(const ScheduleConfig& config) {
  internal::Placement placement;
  ActionLists lists;
  for (const int size : graph_group_sizes(config)) {
    const std::vector<int> position = {static_cast<int>(lists.size())};
    lists.push_back(
        graph_rank_order(static_cast<int>(placement.size()), size, config.num_microbatches));
    placement.insert(placement.end(), static_cast<std::size_t>(size), position);
  }
  Schedule schedule = internal::placed_schedule(kGraphSchedule, config, std::move(placement), true);
  schedule.period = std::move(lists);
  return schedule;
}

StashFormula graph_peak_stash(const ScheduleConfig& config) {
  StashFormula formula{.ranks = graph_group_sizes(config)};
  for (int& stashes : formula.ranks) {
    stashes *= config.num_microbatches;
  }
  return formula;
}

}  // namespace

const ScheduleEntry& graph_schedule() {
  static const ScheduleBuiltin builtin{
      .make = make_graph_schedule,
      .offers = [](const ScheduleConfig&) { return std::optional<std::string>(); },
      .policies = [] { return std::vector<std::string>{"flush"}; },
      .formula = [](const ScheduleConfig&, double, double) { return std::optional<SlotFormula>(); },
      .peak_stash = graph_peak_stash};
  static const ScheduleEntry entry{
      kGraphSchedule,
      "for graph networks: all forwards by chunk, then all backwards in reverse; one flush",
      &builtin};
  return entry;
}

ScheduleConfig graph_schedule_config(const Plan& plan) {
  ScheduleConfig config;
  config.num_microbatches = plan.microbatches;
  config.copies = plan.max_replicas();
  bool equal = true;
  for (std::size_t s = 0; s < plan.stages.size(); ++s) {
    const std::vector<int>& ranks = plan.stages[s].ranks;
    if (s == 0 || ranks != plan.stages[s - 1].ranks) {
      config.group_sizes.push_back(0);
    }
    ++config.group_sizes.back();
    equal = equal && std::ssize(ranks) == config.copies;
  }
  config.num_ranks = static_cast<int>(config.group_sizes.size());
  if (!equal || config.copies < 1 || config.num_ranks * config.copies != plan.num_used_ranks()) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("schedule {} needs the same number of ranks in every stage, and each "
                            "rank's stages must be consecutive; the plan is {}",
                            kGraphSchedule, describe(plan)));
  }
  config.chunks = std::ranges::max(config.group_sizes);
  return config;
}

}  // namespace millrace
