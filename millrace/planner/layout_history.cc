#include "millrace/planner/layout_history.h"

#include <algorithm>

#include "millrace/planner/ranking.h"

namespace millrace {
namespace {

bool has_same_layout(const Plan& one, const Plan& other) {
  return one.stages == other.stages && one.weight_owners == other.weight_owners &&
         one.sliced_bytes == other.sliced_bytes && one.slice_shares == other.slice_shares;
}

}  // namespace

void LayoutHistory::note(const Plan& plan, double measured_s) {
  std::erase_if(layouts_, [&plan](const auto& each) { return has_same_layout(each.first, plan); });
  layouts_.emplace_back(plan, measured_s);
}

std::optional<double> LayoutHistory::measured_s(const Plan& plan) const {
  const auto found = std::ranges::find_if(
      layouts_, [&plan](const auto& each) { return has_same_layout(each.first, plan); });
  return found == layouts_.end() ? std::nullopt : std::optional(found->second);
}

std::vector<Plan> LayoutHistory::faster_than(const Plan& present) const {
  std::vector<Plan> plans;
  for (const auto& [plan, seconds] : layouts_) {
    if (seconds < measured_s(present)) {
      plans.push_back(plan);
    }
  }
  return plans;
}

std::optional<std::size_t> LayoutHistory::best_change(const Plan& present, double present_s,
                                                      const std::vector<PlanChange>& changes,
                                                      double horizon_steps) const {
  const double step_s = measured_s(present).value_or(present_s);
  std::optional<std::size_t> best;
  double most_s = 0;
  for (std::size_t index = 0; index < changes.size(); ++index) {
    const PlanChange& change = changes[index];
    double gain_s = present_s - change.step_s;
    if (!has_same_layout(change.plan, present)) {
      const std::optional<double> known_s = measured_s(change.plan);
      gain_s =
          known_s ? step_s - *known_s
                  : std::min(step_s, present_s) - change.step_s * std::max(1.0, step_s / present_s);
      gain_s = gain_s > kEquallyFast * step_s ? gain_s : 0;
    }
    if (const double saved_s = gain_s * horizon_steps - change.cost_s; saved_s > most_s) {
      best = index;
      most_s = saved_s;
    }
  }
  return best;
}

}  // namespace millrace
