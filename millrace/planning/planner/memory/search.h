// Searches stages, replicas, microbatches, sharding and activation checkpointing for plans that fit
// in memory. Estimates only order the search; every answer was simulated. Work is counted in
// simulated actions, so all processes of a run find the same plan.
#pragma once

#include <functional>
#include <optional>
#include <vector>

#include "millrace/planning/planner/memory/variants.h"
#include "millrace/planning/planner/planner.h"
#include "millrace/planning/planner/ranking.h"

namespace millrace::internal {

class MemorySearch {
 public:
  // See plan_variants(). The request must outlive the search.
  MemorySearch(const PlanRequest& request, const std::vector<Plan>& seeds, bool moves_layers);

  // Simulates a plan of the caller's, outside the budget. Nothing if it cannot run.
  std::optional<SimulatedPlan> consider(const Plan& plan);

  // Tries ever smaller plans until one fits. On equal devices their order does not depend on the
  // limit. After a failure, the search therefore succeeds with a limit of exactly smallest()'s
  // peak, and fails with any lower one.
  bool find_any();
  // Empty if no plan could be simulated.
  const std::optional<SimulatedPlan>& smallest() const { return smallest_; }

  // Returns what the ranking chooses. Only after find_any() has succeeded.
  SimulatedPlan find_fastest();

 private:
  using IsBetter = std::function<bool(const SimulatedPlan&, const SimulatedPlan&)>;

  std::optional<SimulatedPlan> simulate(const Plan& plan);
  SimulatedPlan rebalance(SimulatedPlan trial, const IsBetter& is_better, bool for_time);
  void polish(std::vector<SimulatedPlan> trials, const IsBetter& is_better);

  const PlanRequest& request_;
  std::vector<PlanVariant> variants_;
  double work_left_ = 0;
  std::optional<SimulatedPlan> smallest_;
  PlanRanking ranking_;
  bool has_fitted_ = false;
};

}  // namespace millrace::internal
