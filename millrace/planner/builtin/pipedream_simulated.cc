// The planner that runs use for `pipedream`. It simulates data parallelism, the plan of the paper's
// formula and those of pipedream/run_layouts.h, and takes the fastest that fits. Work is counted in
// simulated actions, so that all processes of a run come to the same plan.
#include <fmt/format.h>

#include <algorithm>
#include <exception>
#include <optional>
#include <utility>
#include <vector>

#include "millrace/base/error.h"
#include "millrace/base/text.h"
#include "millrace/planner/internal/given_stages.h"
#include "millrace/planner/internal/search_size.h"
#include "millrace/planner/memory/trial.h"
#include "millrace/planner/pipedream/run_layouts.h"
#include "millrace/planner/planner.h"
#include "millrace/schedule/registry.h"

namespace millrace::builtin_planners {
namespace {

// A few seconds. Data parallelism and the formula's plan are simulated in any case.
constexpr double kMaxLayoutActions = 2e6;
// A later candidate must gain this much, so that noise in a profile rarely changes the layout.
constexpr double kMinLayoutGain = 0.05;

class LayoutChoice {
 public:
  explicit LayoutChoice(const PlanRequest& request) : request_(request) {}

  void add(Plan plan, bool always) {
    if (std::ranges::count(candidates_, plan.stages, &Plan::stages) > 0) {
      return;
    }
    internal::apply_request(request_, plan);
    const double actions = always ? 0 : simulated_actions(plan);
    if (actions <= actions_left_) {
      actions_left_ -= actions;
      candidates_.push_back(std::move(plan));
    }
  }

  bool has_choice() const { return candidates_.size() > 1; }

  // Nothing if no candidate runs and fits.
  std::optional<Plan> fastest() const {
    std::optional<Plan> best;
    for (const Plan& candidate : candidates_) {
      const std::optional<double> seconds = step_s(candidate);
      if (seconds && (!best || *seconds < (1 - kMinLayoutGain) * best->objective_s)) {
        best = candidate;
        best->objective_s = *seconds;
      }
    }
    return best;
  }

 private:
  std::optional<double> step_s(Plan plan) const {
    const bool has_buckets =
        plan.rule == "bsp" && plan.shard == Shard::kNothing && plan.max_replicas() > 1;
    const std::vector<int64_t> none(1, 0);
    std::optional<double> least_s;
    for (const int64_t bytes :
         has_buckets && !request_.bucket_choices.empty() ? request_.bucket_choices : none) {
      plan.bucket_bytes = bytes;
      if (const auto trial = internal::try_plan(plan, request_); trial && trial->fits) {
        least_s = std::min(least_s.value_or(trial->step_s), trial->step_s);
      }
    }
    return least_s;
  }

  const PlanRequest& request_;
  std::vector<Plan> candidates_;
  double actions_left_ = kMaxLayoutActions;
};

// Whether the request has settings for replicas that a pipeline would silently drop: a rule,
// sharding, or something that the run has to reject.
bool is_meant_for_replicas(const PlanRequest& request, const Plan& data_parallel) {
  return data_parallel.rule != "bsp" || data_parallel.shard != Shard::kNothing ||
         (request.refuses && request.refuses(data_parallel));
}

}  // namespace

Plan pipedream_simulated(const PlanRequest& request) {
  const ScheduleBuiltin& schedule =
      *find_schedule(request.schedule.value_or(Plan().schedule)).builtin;
  if (request.workers == 1) {
    return make_plan("pipedream", request);
  }
  if (!schedule.deals || request.workers > internal::kAlwaysSearchedWorkers) {
    Plan plan = make_plan("pipedream", request);
    plan.notes.push_back(
        fmt::format("the layout follows the paper's formula: candidates are simulated only on up "
                    "to {} workers, under schedules that allow unequal replicas",
                    format_count(internal::kAlwaysSearchedWorkers)));
    return plan;
  }

  std::optional<Plan> by_formula;
  std::exception_ptr failure;
  try {
    by_formula = make_plan("pipedream", request);
  } catch (const Error& error) {
    if (error.code() != ErrorCode::kInvalidArgument) {
      throw;
    }
    failure = std::current_exception();  // the formula overestimates the memory of microbatches
  }

  LayoutChoice choice(request);
  if (const std::optional<Plan> replicated = internal::data_parallel_layout(request)) {
    if (by_formula && by_formula->stages == replicated->stages &&
        is_meant_for_replicas(request, *by_formula)) {
      return *std::move(by_formula);
    }
    choice.add(*replicated, /*always=*/true);
  }
  if (by_formula) {
    choice.add(*by_formula, /*always=*/true);
  }
  for (Plan& layout : internal::run_layouts(request, has_flush(schedule))) {
    // Fewer replicas of the whole model compete only if the formula leaves workers idle too.
    if (layout.num_used_ranks() == request.workers || !by_formula ||
        by_formula->num_used_ranks() < request.workers || layout.num_stages() > 1) {
      choice.add(std::move(layout), /*always=*/false);
    }
  }
  if (choice.has_choice() || !by_formula) {
    if (std::optional<Plan> best = choice.fastest()) {
      return *std::move(best);
    }
  }
  if (!by_formula) {
    std::rethrow_exception(failure);
  }
  return *std::move(by_formula);  // if it cannot run, whoever runs it says why
}

}  // namespace millrace::builtin_planners
