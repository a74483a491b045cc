// The planner that runs use for `pipedream`. It simulates data parallelism, the plan of the paper's
// formula and those of pipedream/run_layouts.h, and planner/ranking.h chooses. Work is counted in
// simulated actions, so that all processes of a run come to the same plan.
#include <fmt/format.h>

#include <algorithm>
#include <exception>
#include <optional>
#include <utility>
#include <vector>

#include "millrace/base/error.h"
#include "millrace/base/text.h"
#include "millrace/planning/planner/internal/given_stages.h"
#include "millrace/planning/planner/internal/search_size.h"
#include "millrace/planning/planner/pipedream/run_layouts.h"
#include "millrace/planning/planner/ranking.h"
#include "millrace/planning/schedule/registry.h"

namespace millrace::builtin_planners {
namespace {

// A few seconds. Data parallelism and the formula's plan are simulated in any case.
constexpr double kMaxLayoutActions = 2e6;

// Returns what the ranking chooses of the layouts, each with its best buckets. Nothing if none runs
// and fits.
std::optional<Plan> chosen_layout(const PlanRequest& request, const std::vector<Plan>& layouts) {
  PlanRanking ranking(request);
  for (Plan plan : layouts) {
    const bool has_buckets = plan.rule == "bsp" && plan.shard == Shard::kNothing &&
                             plan.max_replicas() > 1 && !request.bucket_choices.empty();
    for (const int64_t bytes : has_buckets ? request.bucket_choices : std::vector<int64_t>{0}) {
      plan.bucket_bytes = bytes;
      ranking.try_plan(plan);
    }
  }
  if (ranking.fitting().empty()) {
    return std::nullopt;
  }
  const SimulatedPlan chosen = ranking.chosen();
  Plan plan = *std::ranges::find(layouts, chosen.plan.stages, &Plan::stages);
  plan.objective_s = chosen.step_s;
  return plan;
}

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

  std::vector<Plan> layouts;
  double actions_left = kMaxLayoutActions;
  const auto add = [&](Plan plan, bool always) {
    internal::apply_request(request, plan);
    const double actions = always ? 0 : simulated_actions(plan);
    if (actions <= actions_left && !std::ranges::contains(layouts, plan.stages, &Plan::stages)) {
      actions_left -= actions;
      layouts.push_back(std::move(plan));
    }
  };
  if (const std::optional<Plan> replicated = internal::data_parallel_layout(request)) {
    if (by_formula && by_formula->stages == replicated->stages &&
        is_meant_for_replicas(request, *by_formula)) {
      return *std::move(by_formula);
    }
    add(*replicated, /*always=*/true);
  }
  if (by_formula) {
    add(*by_formula, /*always=*/true);
  }
  for (Plan& layout : internal::run_layouts(request, has_flush(schedule))) {
    // Fewer replicas of the whole model compete only if the formula leaves workers idle too.
    if (layout.num_used_ranks() == request.workers || !by_formula ||
        by_formula->num_used_ranks() < request.workers || layout.num_stages() > 1) {
      add(std::move(layout), /*always=*/false);
    }
  }
  if (layouts.size() > 1 || !by_formula) {
    if (std::optional<Plan> best = chosen_layout(request, layouts)) {
      return *std::move(best);
    }
  }
  if (!by_formula) {
    std::rethrow_exception(failure);
  }
  return *std::move(by_formula);  // if it cannot run, whoever runs it says why
}

}  // namespace millrace::builtin_planners
