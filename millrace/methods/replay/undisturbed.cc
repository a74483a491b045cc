#include "millrace/methods/replay/undisturbed.h"

#include "millrace/methods/replay/align.h"
#include "millrace/methods/replay/graph.h"
#include "millrace/methods/replay/matches.h"
#include "millrace/planning/config/command_hooks.h"
#include "millrace/planning/rule/rule.h"

namespace millrace {

double undisturbed_step_s(const Recording& recording, int64_t steps_each) {
  constexpr double kQuickest = 0.1;
  return replay(last_updates(typical(recording, kQuickest), kEnoughUpdates), steps_each).step_s;
}

double undisturbed_step_s(const Trace& trace, const std::string& rule, const Cluster* cluster) {
  const Trace last = after_gap(trace);
  const Matches matches = match_events(last, reduces(rule));
  const Recording recording =
      take_apart(aligned(last, align_clocks(last, matches)), matches, cluster);
  const Updates updates = updates_of(recording, last);
  return updates.count < 2 ? 0 : undisturbed_step_s(recording, updates.steps_each);
}

bool reduces(const std::string& rule) {
  const RuleTraits traits = find_rule(rule).traits;
  return traits.sums_gradients || (traits.equal_replicas && traits.overlaps);
}

extern const CommandHooks replay_command_hooks = {.contention_free_step_s = undisturbed_step_s};

}  // namespace millrace
