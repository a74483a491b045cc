#include "millrace/planning/planner/ranking.h"

#include <algorithm>
#include <limits>
#include <ranges>
#include <utility>

#include "millrace/base/error.h"
#include "millrace/core/weight_buckets.h"
#include "millrace/planning/planner/move_time.h"
#include "millrace/planning/planner/placement/shares.h"
#include "millrace/planning/schedule/placed_schedules.h"
#include "millrace/planning/schedule/registry.h"
#include "millrace/planning/sim/held_memory.h"
#include "millrace/planning/sim/script_costs.h"

namespace millrace {
namespace {

// The share of a step that it is worth to keep few trained weights with the script. Then no worker
// has the only copy of anything, and training survives the loss of one.
constexpr double kWorthOfSurviving = 0.1;

// Returns the bandwidth of the slowest link from the script to a rank of the plan.
double slowest_plan_link(const Plan& plan, const Cluster& cluster) {
  double bytes_per_s = std::numeric_limits<double>::infinity();
  for (const PlanStage& stage : plan.stages) {
    for (const int rank : stage.ranks) {
      if (rank != 0) {
        bytes_per_s = std::min(bytes_per_s, cluster.bandwidth_between(0, rank));
      }
    }
  }
  return bytes_per_s;
}

}  // namespace

PlanRanking::PlanRanking(const PlanRequest& request) : request_(request) {
  int64_t trained = 0;
  int64_t frozen = 0;
  for (const LayerProfile& layer : request.profile.layers) {
    trained += layer.parameter_bytes;
    frozen += layer.frozen_bytes;
  }
  are_few_trained_ = frozen > 0 && trained <= frozen;
}

SimulatedPlan PlanRanking::simulate(Plan plan, WeightOwners owners) {
  if (request_.run.script != nullptr) {
    if (std::ssize(plan.microbatch_sizes) != schedule_config(plan).num_parts()) {
      plan.microbatch_sizes = sizes_by_speed(plan, request_);
    }
    if (owners == WeightOwners::kSlices) {
      slice_large_weights(plan, request_);
    }
    if (!request_.run.script->allows_slices) {
      plan.sliced_bytes = 0;
    }
    plan.slice_shares.resize(plan.sliced_bytes > 0 ? plan.workers : 0);
    if (plan.weight_owners.empty()) {
      plan.weight_owners = choose_owners(plan, request_, owners);
    }
    if (plan.bucket_bytes == 0) {
      plan.bucket_bytes = bucket_bytes_for(slowest_plan_link(plan, request_.cluster));
    }
  }
  const Simulation simulation =
      simulate_plan(plan, request_.profile, request_.cluster,
                    request_.profile.samples_per_microbatch, request_.run);
  plan.memory = memory_by_rank(simulation);
  SimulatedPlan found{.plan = std::move(plan), .step_s = simulation.step_s, .owners = owners};
  found.devices = ranks_of_layers(found.plan, request_.profile);
  const std::vector<bool>& can_stream = request_.placement.can_stream;
  for (int device = 0; device < std::ssize(found.plan.memory); ++device) {
    const auto bytes = static_cast<double>(found.plan.memory[device].total());
    const double weight = can_stream.empty() || can_stream[device] ? 1 : 2;
    found.missing_bytes += weight * std::max(0.0, bytes - request_.cluster.memory_of(device));
    found.load = std::max(found.load, bytes / relative_memory(request_.cluster, device));
  }
  offer(found);
  return found;
}

std::optional<SimulatedPlan> PlanRanking::try_plan(Plan plan) {
  if (request_.refuses && request_.refuses(plan)) {
    return std::nullopt;
  }
  try {
    return simulate(std::move(plan));
  } catch (const Error& error) {
    if (error.code() != ErrorCode::kInvalidArgument && error.code() != ErrorCode::kUnsupported) {
      throw;
    }
    return std::nullopt;
  }
}

bool PlanRanking::risks_few_weights(const Plan& plan) const {
  const TrainedWeights mode = request_.placement.trained_weights;
  return are_few_trained_ &&
         (mode == TrainedWeights::kScriptIfFew || mode == TrainedWeights::kScriptIfFewOrFaster) &&
         !std::ranges::all_of(plan.weight_owners,
                              [this](int rank) { return is_with_script(request_, rank); });
}

void PlanRanking::offer(SimulatedPlan& candidate) {
  const Plan& plan = candidate.plan;
  const Plan* present = request_.placement.present;
  const double moving_s =
      present == nullptr ? 0
                         : move_s(*present, plan, request_.profile, request_.cluster, request_.run);
  candidate.cost_s = candidate.step_s * (risks_few_weights(plan) ? 1 + kWorthOfSurviving : 1) +
                     moving_s / request_.placement.horizon_steps;
  const Complexity complexity(
      present != nullptr && (moving_s > 0 || plan.stages != present->stages), plan.num_used_ranks(),
      plan.recompute, plan.shard, plan.pending_calls > 0,
      plan.schedule == kPlacedSplitOneFOneB || plan.schedule == kPlacedSplitGpipe,
      plan.num_stages(), plan.microbatches, plan.sliced_bytes > 0,
      candidate.owners != WeightOwners::kReplicas && !are_few_trained_);
  if (const auto [place, is_new] = best_.try_emplace({complexity, plan.schedule}, candidate);
      !is_new && is_better_plan(candidate, place->second)) {
    place->second = candidate;
  }
}

std::vector<const SimulatedPlan*> PlanRanking::fitting() const {
  std::vector<const SimulatedPlan*> plans;
  for (const SimulatedPlan& each : std::views::values(best_)) {
    if (each.fits()) {
      plans.push_back(&each);
    }
  }
  std::ranges::stable_sort(plans, {}, &SimulatedPlan::cost_s);
  return plans;
}

SimulatedPlan PlanRanking::chosen() const {
  const auto candidates = std::views::values(best_);
  const SimulatedPlan& fastest = *std::ranges::min_element(candidates, is_better_plan);
  return std::ranges::min_element(best_, {},
                                  [&fastest](const auto& entry) {
                                    const SimulatedPlan& each = entry.second;
                                    const bool is_worse =
                                        each.missing_bytes > fastest.missing_bytes ||
                                        each.cost_s > (1 + kEquallyFast) * fastest.cost_s;
                                    return std::tuple(is_worse, entry.first.first, each.cost_s);
                                  })
      ->second;
}

double relative_memory(const Cluster& cluster, int device) {
  return cluster.memory_of(device) / cluster.memory_bytes;
}

bool is_better_plan(const SimulatedPlan& one, const SimulatedPlan& other) {
  return std::pair(one.missing_bytes, one.cost_s) < std::pair(other.missing_bytes, other.cost_s);
}

}  // namespace millrace
