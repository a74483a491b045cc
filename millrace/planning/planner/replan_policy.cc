#include "millrace/planning/planner/replan_policy.h"

#include <algorithm>

#include "millrace/base/error.h"
#include "millrace/planning/planner/ranking.h"

namespace millrace {
namespace {

constexpr int64_t kLeastHorizonSteps = 30;
constexpr double kSlowdownFactor = 1.5;
constexpr double kChangedTimeFactor = 1.1;  // a smaller correction does not repeat the search

bool has_same_layout(const Plan& one, const Plan& other) {
  return one.stages == other.stages && one.weight_owners == other.weight_owners &&
         one.sliced_bytes == other.sliced_bytes && one.slice_shares == other.slice_shares;
}

bool is_similar_time(double one_s, double other_s) {
  return std::max(one_s, other_s) <= kChangedTimeFactor * std::min(one_s, other_s);
}

}  // namespace

int64_t replan_horizon(int64_t steps_run, int64_t steps_left) {
  return steps_left > 0 ? steps_left : std::max(steps_run, kLeastHorizonSteps);
}

ReplanPolicy::ReplanPolicy(ReplanPace pace) : pace_(std::move(pace)) {
  MILLRACE_CHECK(!pace_.intervals.empty(), "replanning needs an interval");
  begin_layout();
}

void ReplanPolicy::begin_layout() {
  layout_ = {};
  next_interval();
}

void ReplanPolicy::forget() {
  history_.clear();
  begin_layout();
}

void ReplanPolicy::next_interval() {
  const std::size_t index = layout_.num_intervals++;
  layout_.interval = pace_.intervals[std::min(index, pace_.intervals.size() - 1)];
  for (std::size_t repeat = pace_.intervals.size(); repeat <= index; ++repeat) {
    layout_.interval *= pace_.growth;
  }
  layout_.step_before_slowdown.reset();
}

bool ReplanPolicy::notice_slowdown(double step_s) {
  const double before_s = layout_.measured_s.value_or(0);
  if (before_s <= 0 || step_s <= kSlowdownFactor * before_s) {
    return false;
  }
  forget();
  layout_.step_before_slowdown = before_s;
  return true;
}

void ReplanPolicy::note_steps(const Plan& present, double measured_s, bool has_slowed) {
  std::erase_if(history_, [&](const auto& each) { return has_same_layout(each.first, present); });
  history_.emplace_back(present, measured_s);
  layout_.measured_s = measured_s;
  layout_.has_slowed |= has_slowed;
  layout_.confirming = std::exchange(layout_.proposal, std::nullopt);
}

bool ReplanPolicy::wants_search(const Plan& present, const std::vector<double>& before,
                                const std::vector<double>& after) {
  if (is_confirming()) {
    return true;
  }
  if (layout_.searched.empty()) {
    layout_.searched = before;
  }
  // After a slowdown, a move that does not pay yet may do so once the horizon has grown.
  const bool wants = layout_.has_slowed || !plans_to_retry(present).empty() ||
                     !std::ranges::equal(layout_.searched, after, is_similar_time);
  if (wants) {
    layout_.searched = after;
  }
  return wants;
}

std::vector<Plan> ReplanPolicy::plans_to_retry(const Plan& present) const {
  if (layout_.confirming) {
    return {*layout_.confirming};
  }
  std::vector<Plan> plans;
  for (const auto& [plan, seconds] : history_) {
    if (seconds < measured_s(present)) {
      plans.push_back(plan);
    }
  }
  return plans;
}

std::optional<std::size_t> ReplanPolicy::choose(const Plan& present, double present_s,
                                                const std::vector<PlanChange>& changes,
                                                int64_t horizon_steps) {
  const auto saved_s = [&](const PlanChange& change, int64_t steps) {
    return gain_s(present, present_s, change) * static_cast<double>(steps) -
           cost_s(present_s, change);
  };
  const auto best = std::ranges::max_element(
      changes, {}, [&](const PlanChange& change) { return saved_s(change, horizon_steps); });
  if (best == changes.end() || saved_s(*best, horizon_steps) <= 0) {
    return std::nullopt;
  }
  if (pace_.confirming_steps > 0 && !is_confirming() &&
      saved_s(*best, pace_.confirming_steps) <= 0) {
    layout_.proposal = best->plan;
    layout_.interval = pace_.confirming_steps;
    return std::nullopt;
  }
  layout_.searched.clear();
  return static_cast<std::size_t>(best - changes.begin());
}

std::optional<double> ReplanPolicy::measured_s(const Plan& plan) const {
  const auto found = std::ranges::find_if(
      history_, [&plan](const auto& each) { return has_same_layout(each.first, plan); });
  return found == history_.end() ? std::nullopt : std::optional(found->second);
}

// Of a layout that has not run, only the gain beyond the error of the present prediction counts.
double ReplanPolicy::gain_s(const Plan& present, double present_s, const PlanChange& change) const {
  if (has_same_layout(change.plan, present)) {
    return present_s - change.step_s;
  }
  const double step_s = measured_s(present).value_or(present_s);
  const std::optional<double> known_s = measured_s(change.plan);
  const double gain =
      known_s ? step_s - *known_s
              : std::min(step_s, present_s) - change.step_s * std::max(1.0, step_s / present_s);
  return gain > kEquallyFast * step_s ? gain : 0;
}

// Another search follows each reload. On few steps, a gain without a slowed host may be noise, so
// it must also repay the way back.
double ReplanPolicy::cost_s(double present_s, const PlanChange& change) const {
  const double reload_s = change.reloads ? search_s_ + reload_s_.value_or(present_s) : 0;
  const bool may_be_noise = pace_.confirming_steps > 0 && !layout_.has_slowed;
  return (may_be_noise ? 2 : 1) * (change.move_s + reload_s);
}

}  // namespace millrace
