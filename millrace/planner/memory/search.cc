#include "millrace/planner/memory/search.h"

#include <algorithm>
#include <tuple>
#include <utility>

#include "millrace/planner/memory/balance.h"

namespace millrace::internal {
namespace {

// For each of the two searches, and again for its polishing: about a second.
constexpr double kSearchWork = 1e6;
// A variant is simulated if its estimated load is within this factor of what is looked for.
constexpr double kEstimateMargin = 1.3;
constexpr int kRebalanceRounds = 3;
constexpr std::size_t kPolishedPlans = 8;

bool is_smaller_plan(const PlanTrial& a, const PlanTrial& b) { return a.load < b.load; }

// Plans that fit come first. Of equally fast ones, the simpler.
bool is_faster_plan(const PlanTrial& a, const PlanTrial& b) {
  if (!a.fits || !b.fits) {
    return a.fits == b.fits ? is_smaller_plan(a, b) : a.fits;
  }
  const auto key = [](const PlanTrial& trial) {
    const Plan& plan = trial.plan;
    return std::tuple(static_cast<float>(trial.step_s), plan.num_used_ranks(), plan.num_stages(),
                      plan.recompute, plan.shard, plan.microbatches);
  };
  return key(a) < key(b);
}

}  // namespace

MemorySearch::MemorySearch(const PlanRequest& request, const std::vector<Plan>& seeds,
                           bool moves_layers)
    : request_(request), variants_(plan_variants(request, seeds, moves_layers)) {}

void MemorySearch::consider(const PlanTrial& trial) {
  if (!smallest_ || is_smaller_plan(trial, *smallest_)) {
    smallest_ = trial;
  }
  if (trial.fits && (!fastest_ || is_faster_plan(trial, *fastest_))) {
    fastest_ = trial;
  }
}

std::optional<PlanTrial> MemorySearch::simulate(const Plan& plan) {
  const double work = simulation_work(plan, request_.profile);
  if (work > work_left_) {
    return std::nullopt;
  }
  std::optional<PlanTrial> trial = try_plan(plan, request_);
  if (trial) {
    work_left_ -= work;
    consider(*trial);
  }
  return trial;
}

// Follows the cuts that each simulation suggests, and returns the best.
PlanTrial MemorySearch::rebalance(PlanTrial trial, const IsBetter& is_better, bool for_time) {
  PlanTrial best = trial;
  for (int round = 0; round < kRebalanceRounds; ++round) {
    const StageBalance balance(trial.plan, memory_by_stage(trial.plan), request_);
    const std::optional<StageEnds> fast =
        for_time ? balance.fastest(request_.cluster.memory_bytes) : std::nullopt;
    const Plan plan =
        with_stage_ends(trial.plan, fast ? *fast : balance.smallest(), request_.profile);
    std::optional<PlanTrial> next =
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
void MemorySearch::polish(std::vector<PlanTrial> trials, const IsBetter& is_better) {
  work_left_ = kSearchWork;
  std::ranges::stable_sort(trials, is_better);
  trials.resize(std::min(trials.size(), kPolishedPlans));
  for (PlanTrial& trial : trials) {
    for (bool improved = true; std::exchange(improved, false);) {
      for (const Plan& plan : neighbouring_cuts(trial.plan, request_.profile)) {
        if (std::optional<PlanTrial> next = simulate(plan); next && is_better(*next, trial)) {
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
  std::vector<PlanTrial> movable;
  for (const PlanVariant& variant : variants_) {
    if (fastest_ || (smallest_ && variant.load > kEstimateMargin * smallest_->load)) {
      break;
    }
    if (std::optional<PlanTrial> trial = simulate(variant.plan);
        trial && variant.movable && !fastest_) {
      movable.push_back(rebalance(std::move(*trial), is_smaller_plan, false));
    }
  }
  if (!fastest_) {
    polish(std::move(movable), is_smaller_plan);
  }
  return fastest_.has_value();
}

const PlanTrial& MemorySearch::find_fastest() {
  work_left_ = kSearchWork;
  const double limit = request_.cluster.memory_bytes;
  std::ranges::stable_sort(variants_, {}, [limit](const PlanVariant& variant) {
    return std::pair(variant.load > limit, variant.step_s);
  });
  std::vector<PlanTrial> movable;
  for (const PlanVariant& variant : variants_) {
    if (variant.load > kEstimateMargin * limit || variant.bound_s > fastest_.value().step_s) {
      continue;
    }
    if (std::optional<PlanTrial> trial = simulate(variant.plan); trial && variant.movable) {
      movable.push_back(rebalance(std::move(*trial), is_faster_plan, true));
    }
  }
  polish(std::move(movable), is_faster_plan);
  return fastest_.value();
}

}  // namespace millrace::internal
