#include "millrace/planning/sim/shared_cores.h"

#include <algorithm>
#include <utility>

namespace millrace {

double sharing_slowdown(const Trace& alone, const SharedCores& shared) {
  std::vector<std::pair<double, int>> changes;  // when one more rank works, or one less
  for (const RankTrace& rank : alone.ranks) {
    if (std::find(shared.ranks.begin(), shared.ranks.end(), rank.rank) == shared.ranks.end()) {
      continue;
    }
    for (const TraceEvent& event : rank.events) {
      if (is_compute(event.action.kind)) {
        changes.emplace_back(event.start_s + event.wait_s, 1);
        changes.emplace_back(event.end_s, -1);
      }
    }
  }
  std::sort(changes.begin(), changes.end());

  double alone_s = 0;
  double sharing_s = 0;
  double last_s = 0;
  int num_working = 0;
  for (const auto& [now_s, change] : changes) {
    if (num_working > 0) {
      alone_s += now_s - last_s;
      sharing_s += (now_s - last_s) * std::max(1.0, 1.0 * num_working / shared.num_cores);
    }
    num_working += change;
    last_s = now_s;
  }
  return alone_s > 0 ? sharing_s / alone_s : 1;
}

Profile slowed(Profile profile, double factor) {
  for (LayerProfile& layer : profile.layers) {
    for (double* seconds : {&layer.forward_s, &layer.input_gradient_s, &layer.weight_gradient_s,
                            &layer.update_s, &layer.forward_spread_s,
                            &layer.input_gradient_spread_s, &layer.weight_gradient_spread_s}) {
      *seconds *= factor;
    }
  }
  return profile;
}

}  // namespace millrace
