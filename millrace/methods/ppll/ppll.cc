#include "millrace/methods/ppll/ppll.h"

#include <fmt/format.h>

#include <deque>
#include <utility>

#include "millrace/core/local_config.h"
#include "millrace/schedule/internal/builtins.h"

namespace millrace {
namespace {

Schedule make_ppll_schedule(const ScheduleConfig& config) {
  Schedule schedule = internal::pipeline_schedule(kPpllSchedule, config, false);
  schedule.policy = "stash";
  for (const internal::Position& position : internal::positions_of(config)) {
    schedule.period[position.rank] = {position.action(ActionKind::kForward, 0),
                                      position.action(ActionKind::kBackward, 0)};
  }
  return schedule;
}

std::optional<std::string> ppll_refusal(const ScheduleConfig& config) {
  if (config.num_microbatches != 1) {
    return fmt::format("it pipelines whole minibatches, found microbatches = {}; set it to 1",
                       config.num_microbatches);
  }
  if (config.num_stages() != config.num_ranks) {
    return "it runs each stage on one rank; remove replicas";
  }
  return std::nullopt;
}

StashFormula ppll_peak_stash(const ScheduleConfig& config) {
  return {.ranks = std::vector<int>(static_cast<std::size_t>(config.num_ranks), 1)};
}

}  // namespace

const ScheduleEntry& ppll_schedule() {
  static const ScheduleBuiltin builtin{
      .make = make_ppll_schedule,
      .offers = ppll_refusal,
      .policies = [] { return std::vector<std::string>{"stash"}; },
      .formula =
          [](const ScheduleConfig&, double f, double b) {
            return std::optional(SlotFormula{.window_slots = f + b, .idle_slots = 0});
          },
      .peak_stash = ppll_peak_stash,
      .formula_text = "no bubble in the steady state; one stash and one weight version per stage",
      .deals = true};
  static const ScheduleEntry entry{
      kPpllSchedule,
      "for [train.local]: forward, send, backward and update; no gradient comes back", &builtin};
  return entry;
}

void bound_queues(ActionLists& lists, int depth) {
  for (ActionList& list : lists) {
    ActionList reordered;
    std::deque<Action> postponed;
    for (const Action& action : list) {
      if (action.kind == ActionKind::kReceiveBackward) {
        postponed.push_back(action);
        continue;
      }
      while (action.kind == ActionKind::kSendForward && !postponed.empty() &&
             postponed.front().first + depth <= action.first) {
        reordered.push_back(postponed.front());
        postponed.pop_front();
      }
      reordered.push_back(action);
    }
    reordered.insert(reordered.end(), postponed.begin(), postponed.end());
    list = std::move(reordered);
  }
}

}  // namespace millrace
