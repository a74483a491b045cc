#include "millrace/core/report/short_run.h"

#include <algorithm>
#include <utility>

namespace millrace {
namespace {

struct FirstStageUpdates {
  int all = 0;
  int steady = 0;

  int draining() const { return all - 1 - steady; }
};

FirstStageUpdates first_stage_updates(const RankTrace& rank) {
  FirstStageUpdates updates;
  bool forwarded = false;
  for (const TraceEvent& event : rank.events) {
    if (event.action.stage != 0) {
      continue;
    }
    if (event.action.kind == ActionKind::kForward) {
      forwarded = true;
    } else if (event.action.kind == ActionKind::kStep) {
      updates.steady += std::exchange(forwarded, false) && updates.all > 0 ? 1 : 0;
      ++updates.all;
    }
  }
  return updates;
}

}  // namespace

bool has_too_few_steps(const Trace& measured) {
  constexpr int kLeastSteadyUpdates = 2;
  FirstStageUpdates most;
  for (const RankTrace& rank : measured.ranks) {
    most = std::ranges::max(most, first_stage_updates(rank), {}, &FirstStageUpdates::all);
  }
  return measured.complete && most.all > 0 &&
         (most.steady < kLeastSteadyUpdates || most.steady <= most.draining());
}

}  // namespace millrace
