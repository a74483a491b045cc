// Searches stages, replicas, microbatches, sharding and activation checkpointing for plans that fit
// in memory. Estimates only order the search; every answer was simulated. Work is counted in
// simulated actions, so all processes of a run find the same plan.
#pragma once

#include <functional>
#include <optional>
#include <vector>

#include "millrace/planner/memory/trial.h"
#include "millrace/planner/memory/variants.h"
#include "millrace/planner/planner.h"

namespace millrace::internal {

class MemorySearch {
 public:
  // See plan_variants(). The request must outlive the search.
  MemorySearch(const PlanRequest& request, const std::vector<Plan>& seeds, bool moves_layers);

  // Counts a plan that was simulated elsewhere.
  void consider(const PlanTrial& trial);

  // Tries ever smaller plans until one fits. On equal devices their order does not depend on the
  // limit. After a failure, the search therefore succeeds with a limit of exactly smallest()'s
  // peak, and fails with any lower one.
  bool find_any();
  // Empty if no plan could be simulated.
  const std::optional<PlanTrial>& smallest() const { return smallest_; }

  // Only after find_any() has succeeded.
  const PlanTrial& find_fastest();

 private:
  using IsBetter = std::function<bool(const PlanTrial&, const PlanTrial&)>;

  std::optional<PlanTrial> simulate(const Plan& plan);
  PlanTrial rebalance(PlanTrial trial, const IsBetter& is_better, bool for_time);
  void polish(std::vector<PlanTrial> trials, const IsBetter& is_better);

  const PlanRequest& request_;
  std::vector<PlanVariant> variants_;
  double work_left_ = 0;
  std::optional<PlanTrial> smallest_;
  std::optional<PlanTrial> fastest_;  // that fits
};

}  // namespace millrace::internal
