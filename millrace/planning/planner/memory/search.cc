#include "millrace/planning/planner/memory/search.h"

#include <algorithm>
#include <utility>

#include "millrace/planning/planner/memory/balance.h"

namespace millrace::internal {
namespace {

// For each of the two searches, and again for its polishing: about a second.
constexpr double kSearchWork = 1e6;
// A variant is simulated if its estimated load is within this factor of what is looked for.
constexpr double kEstimateMargin = 1.3;
constexpr int kRebalanceRounds = 3;
constexpr std::size_t kPolishedPlans = 8;

bool is_smaller_plan(const SimulatedPlan& a, const SimulatedPlan& b) { return a.load < b.load; }

}  // namespace

MemorySearch::MemorySearch(const PlanRequest& request, const std::vector<Plan>& seeds,
                           bool moves_layers)
    : request_(request),
      variants_(plan_variants(request, seeds, moves_layers)),
      ranking_(request) {}

std::optional<SimulatedPlan> MemorySearch::consider(const Plan& plan) {
  std::optional<SimulatedPlan> trial = ranking_.try_plan(plan);
  if (trial && (!smallest_ || is_smaller_plan(*trial, *smallest_))) {
    smallest_ = trial;
  }
  has_fitted_ = has_fitted_ || (trial && trial->fits());
  return trial;
}

std::optional<SimulatedPlan> MemorySearch::simulate(const Plan& plan) {
  const double work = simulation_work(plan, request_.profile);
  std::optional<SimulatedPlan> trial = work > work_left_ ? std::nullopt : consider(plan);
  work_left_ -= trial ? work : 0;
  return trial;
}

// Follows the cuts that each simulation suggests, and returns the best.
SimulatedPlan MemorySearch::rebalance(SimulatedPlan trial, const IsBetter& is_better,
                                      bool for_time) {
  SimulatedPlan best = trial;
  for (int round = 0; round < kRebalanceRounds; ++round) {
    const StageBalance balance(trial.plan, memory_by_stage(trial.plan), request_);
    const std::optional<StageEnds> fast =
        for_time ? balance.fastest(request_.cluster.memory_bytes) : std::nullopt;
    const Plan plan =
        with_stage_ends(trial.plan, fast ? *fast : balance.smallest(), request_.profile);
    std::optional<SimulatedPlan> next =
        plan.stages == trial.plan.stages || plan.stages == best.plan.stages ? std::nullopt
                                                                            : simulate(plan);
    if (!next) {
      break;
    }
    trial = std::move(*next);
    if (is_better(trial, best)) {
      best = trial;
    }
  }
  return best;
}

// Moves single layers in the best few plans for as long as that improves them.
void MemorySearch::polish(std::vector<SimulatedPlan> trials, const IsBetter& is_better) {
  work_left_ = kSearchWork;
  std::ranges::stable_sort(trials, is_better);
  trials.resize(std::min(trials.size(), kPolishedPlans));
  for (SimulatedPlan& trial : trials) {
    for (bool improved = true; std::exchange(improved, false);) {
      for (const Plan& plan : neighbouring_cuts(trial.plan, request_.profile)) {
        if (std::optional<SimulatedPlan> next = simulate(plan); next && is_better(*next, trial)) {
          trial = std::move(*next);
          improved = true;
        }
      }
    }
  }
}

bool MemorySearch::find_any() {
  work_left_ = kSearchWork;
  std::ranges::stable_sort(variants_, {}, &PlanVariant::load);
  std::vector<SimulatedPlan> movable;
  for (const PlanVariant& variant : variants_) {
    if (has_fitted_ || (smallest_ && variant.load > kEstimateMargin * smallest_->load)) {
      break;
    }
    if (std::optional<SimulatedPlan> trial = simulate(variant.plan);
        trial && variant.movable && !has_fitted_) {
      movable.push_back(rebalance(std::move(*trial), is_smaller_plan, false));
    }
  }
  if (!has_fitted_) {
    polish(std::move(movable), is_smaller_plan);
  }
  return has_fitted_;
}

SimulatedPlan MemorySearch::find_fastest() {
  work_left_ = kSearchWork;
  const double limit = request_.cluster.memory_bytes;
  std::ranges::stable_sort(variants_, {}, [limit](const PlanVariant& variant) {
    return std::pair(variant.load > limit, variant.step_s);
  });
  std::vector<SimulatedPlan> movable;
  for (const PlanVariant& variant : variants_) {
    if (variant.load > kEstimateMargin * limit ||
        variant.bound_s > ranking_.fitting().front()->step_s) {
      continue;
    }
    if (std::optional<SimulatedPlan> trial = simulate(variant.plan); trial && variant.movable) {
      movable.push_back(rebalance(std::move(*trial), is_better_plan, true));
    }
  }
  polish(std::move(movable), is_better_plan);
  return ranking_.chosen();
}

}  // namespace millrace::internal
