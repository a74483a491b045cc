// PlacementRanking: simulates the candidates that a search proposes, and chooses among all of them
// by one rule. Of those that lack the least memory and are within 3% of the fastest, it takes the
// simplest. Deterministic.
#pragma once

#include <map>
#include <tuple>

#include "millrace/planner/placement/candidate.h"

namespace millrace {

// The share of a step within which the simulator cannot tell plans apart.
inline constexpr double kEquallyFast = 0.03;

class PlacementRanking {
 public:
  explicit PlacementRanking(const PlanRequest& request);  // which outlives it

  // Fills in what a script's plan lacks of sizes and owners, simulates it, and offers it.
  LayerPlacement simulate(Plan plan, WeightOwners owners);
  void offer(LayerPlacement& candidate);  // sets its cost_s
  LayerPlacement chosen() const;          // after at least one offer

  // Whether no more weights are trained than frozen.
  bool are_few_trained() const { return are_few_trained_; }

 private:
  // Whether weights move, the devices, recomputation, overlapping calls, a divided backward pass,
  // the stages, the microbatches, and whether only some replicas own many weights.
  using Complexity = std::tuple<bool, int, bool, bool, bool, int, int, bool>;

  bool risks_few_weights(const Plan& plan) const;

  const PlanRequest& request_;
  bool are_few_trained_ = false;
  std::map<Complexity, LayerPlacement> best_;
};

// Compares by missing memory, and then by cost.
bool is_better_placement(const LayerPlacement& one, const LayerPlacement& other);

}  // namespace millrace
