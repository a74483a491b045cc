#include "millrace/planner/placement/candidate.h"

#include <algorithm>
#include <optional>
#include <set>
#include <utility>

#include "millrace/planner/placement/shares.h"
#include "millrace/schedule/placed_schedules.h"
#include "millrace/schedule/registry.h"
#include "millrace/sim/held_memory.h"
#include "millrace/sim/script_costs.h"

namespace millrace {
namespace {

// Whether the stages form equal copies of one pipeline, as the placed schedules need.
bool has_equal_copies(const Plan& plan) {
  std::set<std::vector<int>> groups;
  for (const PlanStage& stage : plan.stages) {
    if (std::ssize(stage.ranks) != plan.max_replicas()) {
      return false;
    }
    groups.insert(stage.ranks);
  }
  return std::ssize(groups) * plan.max_replicas() == plan.num_used_ranks();
}

bool has_one_stage_per_rank(const Plan& plan) {
  int64_t places = 0;
  for (const PlanStage& stage : plan.stages) {
    places += std::ssize(stage.ranks);
  }
  return places == plan.num_used_ranks();
}

bool runs_forward_first(const std::string& schedule) { return schedule.starts_with("gpipe"); }

// Fills in what `plan` lacks of sizes and owners, and simulates it.
LayerPlacement simulate_candidate(const PlanRequest& request, Plan plan, bool script_owns) {
  plan.planner = "placement";
  if (request.run.script != nullptr) {
    if (std::ssize(plan.microbatch_sizes) != schedule_config(plan).num_parts()) {
      plan.microbatch_sizes = sizes_by_speed(plan, request);
    }
    if (plan.weight_owners.empty()) {
      plan.weight_owners = choose_owners(plan, request, script_owns);
    }
  }
  const Simulation simulation = simulate_plan(plan, request.profile, request.cluster,
                                              request.profile.samples_per_microbatch, request.run);
  plan.memory = memory_by_rank(simulation);
  const std::vector<bool>& can_stream = request.placement.can_stream;
  double missing_bytes = 0;
  for (int device = 0; device < std::ssize(plan.memory); ++device) {
    const double weight = can_stream.empty() || can_stream[device] ? 1 : 2;
    missing_bytes += weight * std::max(0.0, static_cast<double>(plan.memory[device].total()) -
                                                request.cluster.memory_of(device));
  }
  std::vector<int> devices = ranks_of_layers(plan, request.profile);
  return {std::move(devices), std::move(plan), simulation.step_s, missing_bytes, script_owns};
}

// Chooses how given stages run.
class StageScheduler {
 public:
  StageScheduler(const PlanRequest& request, SearchEffort effort)
      : request_(request), effort_(effort), script_(request.run.script.get()) {}

  LayerPlacement choose(Plan plan) const {
    constexpr double kGainOfOverlap = 0.03;
    constexpr double kGainOfSplit = 0.015;  // its two halves are slower than one backward pass
    plan.schedule = schedule_for_stages(plan, request_.schedule.value_or("1f1b"));
    plan.pending_calls = 0;
    const bool is_free = is_placed_schedule(plan.schedule) && plan.streamed_layers.empty();
    LayerPlacement best = with_best_microbatches(plan);
    if (script_ != nullptr && script_->may_overlap_calls && plan.streamed_layers.empty()) {
      Plan overlapped = plan;
      overlapped.schedule = schedule_for_stages(plan, "gpipe");
      for (int pending = std::min(plan.num_stages(), script_->calls); pending > 0; pending /= 2) {
        overlapped.pending_calls = pending;
        LayerPlacement found = with_best_microbatches(overlapped);
        const bool fits = found.missing_bytes == 0;
        keep_if_better(best, std::move(found), kGainOfOverlap);
        if (fits) {
          break;
        }
      }
    }
    if (request_.placement.may_split_backward && is_free && plan.num_stages() > 1 &&
        trained_bytes() > frozen_bytes()) {
      plan.pending_calls = best.plan.pending_calls;
      plan.schedule =
          runs_forward_first(best.plan.schedule) ? kPlacedSplitGpipe : kPlacedSplitOneFOneB;
      keep_if_better(best, with_best_microbatches(plan), kGainOfSplit);
    }
    return plan.weight_owners.empty() ? with_best_owners(std::move(best)) : best;
  }

 private:
  static void keep_if_better(LayerPlacement& best, LayerPlacement found, double gain) {
    if (is_better_placement(found, best, gain)) {
      best = std::move(found);
    }
  }

  int64_t sum_over_layers(int64_t LayerProfile::*bytes) const {
    int64_t sum = 0;
    for (const LayerProfile& layer : request_.profile.layers) {
      sum += layer.*bytes;
    }
    return sum;
  }
  int64_t trained_bytes() const { return sum_over_layers(&LayerProfile::parameter_bytes); }
  int64_t frozen_bytes() const { return sum_over_layers(&LayerProfile::frozen_bytes); }

  // Returns the numbers of microbatches to try, ascending. Those that would make the microbatches
  // differ much are left out.
  std::vector<int> microbatch_counts(Plan plan) const {
    if (request_.microbatches) {
      return {*request_.microbatches};
    }
    constexpr int kMostMicrobatches = 64;
    constexpr int kEvenEnough = 4;  // samples of each
    plan.microbatches = 1;
    const int parts = schedule_config(plan).num_parts();
    const int64_t batch = (request_.profile.samples_per_microbatch + parts - 1) / parts;
    const auto is_offered = [&plan](int count) {
      plan.microbatches = count;
      return !why_refused(find_schedule(plan.schedule), schedule_config(plan));
    };
    std::vector<int> counts;
    for (int count = 1; count <= kMostMicrobatches && (count <= batch || counts.empty()); ++count) {
      const bool is_power_of_two = (count & (count - 1)) == 0;
      const bool is_even = batch % count == 0 || count > batch ||
                           (is_power_of_two && (parts > 1 || batch >= kEvenEnough * count));
      if (is_even && is_offered(count)) {
        counts.push_back(count);
      }
    }
    return counts.empty() ? std::vector{1} : counts;
  }

  // Screening tries the fewest microbatches that fill the pipeline, and the most if those lack
  // memory.
  static std::vector<int> screened_counts(const std::vector<int>& counts, const Plan& plan) {
    constexpr int kMicrobatchesPerStage = 3;
    const int wanted =
        std::max(1, kMicrobatchesPerStage * (plan.num_stages() - 1) / (plan.pending_calls + 1));
    const auto enough = std::ranges::lower_bound(counts, std::min(wanted, counts.back()));
    return *enough == counts.back() ? std::vector{*enough} : std::vector{*enough, counts.back()};
  }

  LayerPlacement with_best_microbatches(Plan plan) const {
    constexpr double kGainOfMoreMicrobatches = 0.01;
    const bool screens = effort_ == SearchEffort::kScreening;
    const bool script_owns = request_.placement.trained_weights == TrainedWeights::kScript;
    const std::vector<int> all = microbatch_counts(plan);
    std::optional<LayerPlacement> best;
    for (const Recompute recompute : {Recompute::kNothing, Recompute::kLayer}) {
      plan.recompute = request_.recompute.value_or(recompute);
      for (const int count : screens ? screened_counts(all, plan) : all) {
        plan.microbatches = count;
        LayerPlacement found = simulate_candidate(request_, plan, script_owns);
        if (!best || is_better_placement(found, *best, kGainOfMoreMicrobatches)) {
          best = std::move(found);
        }
        if (screens && best->missing_bytes == 0) {
          break;
        }
      }
      if (request_.recompute || best->missing_bytes == 0) {
        break;
      }
    }
    return *std::move(best);
  }

  // Few trained weights stay with the script even at some cost, because then no worker has the only
  // copy of anything.
  LayerPlacement with_best_owners(LayerPlacement on_workers) const {
    constexpr double kCostOfKeeping = 0.1;
    const TrainedWeights mode = request_.placement.trained_weights;
    const bool are_few = frozen_bytes() > 0 && trained_bytes() <= frozen_bytes();
    if (script_ == nullptr || (mode != TrainedWeights::kScriptIfFewOrFaster &&
                               (mode != TrainedWeights::kScriptIfFew || !are_few))) {
      return on_workers;
    }
    Plan plan = on_workers.plan;
    plan.weight_owners.clear();
    keep_if_better(on_workers, simulate_candidate(request_, std::move(plan), true),
                   are_few ? -kCostOfKeeping : 0);
    return on_workers;
  }

  const PlanRequest& request_;
  const SearchEffort effort_;
  const ScriptCosts* const script_;
};

}  // namespace

Plan plan_with_groups(const std::vector<std::string>& layers, const RankGroups& groups, int workers,
                      const std::vector<bool>& streamed) {
  MILLRACE_CHECK(layers.size() == groups.size() &&
                 (streamed.empty() || streamed.size() == layers.size()));
  Plan plan;
  plan.workers = workers;
  std::vector<int> first_ranks;
  for (std::size_t layer = 0; layer < layers.size(); ++layer) {
    const bool is_streamed = !streamed.empty() && streamed[layer];
    if (is_streamed) {
      plan.streamed_layers.push_back(layers[layer]);
    }
    if (layer == 0 || groups[layer] != groups[layer - 1] || is_streamed) {
      plan.stages.push_back({{}, groups[layer]});
    }
    plan.stages.back().layers.push_back(layers[layer]);
    first_ranks.push_back(groups[layer].at(0));
  }
  const bool can_run = has_equal_copies(plan) || has_one_stage_per_rank(plan);
  return can_run ? plan : plan_with_ranks(layers, first_ranks, workers, streamed);
}

Plan plan_with_ranks(const std::vector<std::string>& layers, const std::vector<int>& ranks,
                     int workers, const std::vector<bool>& streamed) {
  RankGroups groups;
  for (const int rank : ranks) {
    groups.push_back({rank});
  }
  return plan_with_groups(layers, groups, workers, streamed);
}

std::string schedule_for_stages(const Plan& plan, const std::string& schedule) {
  std::string placed = placed_variant(schedule);
  if (!is_placed_schedule(placed) || has_equal_copies(plan)) {
    return placed;
  }
  return runs_forward_first(schedule) ? "gpipe" : "1f1b";
}

LayerPlacement schedule_stages(const PlanRequest& request, const Plan& stages,
                               SearchEffort effort) {
  return StageScheduler(request, effort).choose(stages);
}

LayerPlacement schedule_placed_layers(const PlanRequest& request, const std::vector<int>& devices,
                                      const std::vector<bool>& streamed) {
  return schedule_stages(
      request, plan_with_ranks(layer_names(request.profile), devices, request.workers, streamed));
}

LayerPlacement with_other_stages(const PlanRequest& request, const LayerPlacement& earlier,
                                 Plan stages) {
  stages.schedule = earlier.plan.schedule;
  stages.microbatches = earlier.plan.microbatches;
  stages.recompute = earlier.plan.recompute;
  stages.pending_calls = earlier.plan.pending_calls;
  return simulate_candidate(request, std::move(stages), earlier.script_owns);
}

bool is_better_placement(const LayerPlacement& one, const LayerPlacement& other, double gain) {
  return one.missing_bytes != other.missing_bytes ? one.missing_bytes < other.missing_bytes
                                                  : one.step_s < (1 - gain) * other.step_s;
}

}  // namespace millrace
