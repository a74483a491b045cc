// PlanRanking: simulates the plans that planners propose, and chooses among all of them by one
// rule. Of those that lack the least memory and are within 3% of the fastest, it takes the
// simplest. Deterministic, so that all processes of a run choose alike.
#pragma once

#include <map>
#include <optional>
#include <string>
#include <tuple>
#include <utility>
#include <vector>

#include "millrace/planning/planner/planner.h"

namespace millrace {

// The share of a step within which the simulator cannot tell plans apart.
inline constexpr double kEquallyFast = 0.03;

// Who owns the trained weights of a script's stage.
enum class WeightOwners {
  kReplicas,
  kWorkers,  // the replicas outside the script's process, if there are any
  kScript,
  kSlices,  // the replicas, which also divide the largest weights
};

struct SimulatedPlan {
  Plan plan;                   // with its memory
  std::vector<int> devices{};  // by layer; the first replica's
  double step_s = 0;
  double cost_s = 0;         // the step, with a share of moving the weights there
  double missing_bytes = 0;  // a weighted sum over all devices
  double load = 0;           // the largest of the ranks' bytes, each divided by relative_memory()
  WeightOwners owners = WeightOwners::kReplicas;

  bool fits() const { return missing_bytes == 0; }
};

class PlanRanking {
 public:
  explicit PlanRanking(const PlanRequest& request);  // which outlives it

  // Fills in what a script's plan lacks of sizes and owners, simulates it, and offers it.
  SimulatedPlan simulate(Plan plan, WeightOwners owners = WeightOwners::kReplicas);
  // The same, or nothing if the request, the schedule or the simulator rejects the plan.
  std::optional<SimulatedPlan> try_plan(Plan plan);
  void offer(SimulatedPlan& candidate);  // sets its cost_s

  // Returns the best plan of each kind that fits, the fastest first. A later offer invalidates it.
  std::vector<const SimulatedPlan*> fitting() const;
  SimulatedPlan chosen() const;  // after at least one offer

  // Whether no more weights are trained than frozen.
  bool are_few_trained() const { return are_few_trained_; }

 private:
  // Whether weights move, the devices, recomputation, sharding, overlapping calls, a divided
  // backward pass, the stages, the microbatches, sliced weights, and whether only some replicas own
  // many weights.
  using Complexity = std::tuple<bool, int, Recompute, Shard, bool, bool, int, int, bool, bool>;

  bool risks_few_weights(const Plan& plan) const;

  const PlanRequest& request_;
  bool are_few_trained_ = false;
  std::map<std::pair<Complexity, std::string>, SimulatedPlan> best_;  // the text is the schedule
};

// Compares by missing memory, and then by cost.
bool is_better_plan(const SimulatedPlan& one, const SimulatedPlan& other);

// A device's memory as a multiple of the smallest one's. Equal devices have exactly 1, so that
// comparisons of loads do not depend on the limit.
double relative_memory(const Cluster& cluster, int device);

}  // namespace millrace
