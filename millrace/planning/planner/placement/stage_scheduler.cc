#include "millrace/planning/planner/placement/stage_scheduler.h"

#include <algorithm>
#include <optional>
#include <utility>

#include "millrace/planning/schedule/placed_schedules.h"
#include "millrace/planning/schedule/registry.h"
#include "millrace/planning/sim/script_costs.h"

namespace millrace {
namespace {

void keep_if_better(SimulatedPlan& best, SimulatedPlan found) {
  if (is_better_plan(found, best)) {
    best = std::move(found);
  }
}

class StageScheduler {
 public:
  StageScheduler(const PlanRequest& request, PlanRanking& ranking, SearchEffort effort)
      : request_(request), ranking_(ranking), effort_(effort), script_(request.run.script.get()) {}

  SimulatedPlan choose(Plan plan) const {
    plan.schedule = schedule_for_stages(plan, request_.schedule.value_or("1f1b"));
    plan.pending_calls = 0;
    plan.planner = "placement";
    const bool is_free = is_placed_schedule(plan.schedule) && plan.streamed_layers.empty();
    SimulatedPlan best = with_best_microbatches(plan);
    if (script_ != nullptr && script_->may_overlap_calls && plan.streamed_layers.empty()) {
      Plan overlapped = plan;
      overlapped.schedule = schedule_for_stages(plan, "gpipe");
      for (int pending = std::min(plan.num_stages(), script_->calls); pending > 0; pending /= 2) {
        overlapped.pending_calls = pending;
        SimulatedPlan found = with_best_microbatches(overlapped);
        const bool fits = found.missing_bytes == 0;
        keep_if_better(best, std::move(found));
        if (fits) {
          break;
        }
      }
    }
    if (request_.placement.may_split_backward && is_free && plan.num_stages() > 1 &&
        !ranking_.are_few_trained()) {
      plan.pending_calls = best.plan.pending_calls;
      plan.schedule =
          best.plan.schedule.starts_with("gpipe") ? kPlacedSplitGpipe : kPlacedSplitOneFOneB;
      keep_if_better(best, with_best_microbatches(plan));
    }
    const std::vector<WeightOwners> owners = possible_owners(plan);
    for (std::size_t other = 1; other < owners.size(); ++other) {
      Plan changed = best.plan;
      changed.weight_owners.clear();
      keep_if_better(best, ranking_.simulate(std::move(changed), owners[other]));
    }
    return best;
  }

 private:
  // Returns who may own the trained weights. The likeliest choice comes first.
  std::vector<WeightOwners> possible_owners(const Plan& plan) const {
    const TrainedWeights mode = request_.placement.trained_weights;
    if (script_ == nullptr || !plan.weight_owners.empty()) {
      return {WeightOwners::kReplicas};
    }
    if (mode == TrainedWeights::kScript) {
      return {WeightOwners::kScript};
    }
    if (mode != TrainedWeights::kWorkers && ranking_.are_few_trained()) {
      return {WeightOwners::kScript, WeightOwners::kReplicas};
    }
    std::vector<WeightOwners> owners = {WeightOwners::kReplicas};
    if (mode == TrainedWeights::kScriptIfFewOrFaster) {
      owners.push_back(WeightOwners::kScript);
    }
    if (plan.max_replicas() > 1 && effort_ == SearchEffort::kFull) {
      owners.push_back(WeightOwners::kWorkers);
      if (script_->allows_slices) {
        owners.push_back(WeightOwners::kSlices);
      }
    }
    return owners;
  }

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

  SimulatedPlan with_best_microbatches(Plan plan) const {
    const bool screens = effort_ == SearchEffort::kScreening;
    const WeightOwners owners = possible_owners(plan).front();
    const std::vector<int> all = microbatch_counts(plan);
    std::optional<SimulatedPlan> best;
    for (const Recompute recompute : {Recompute::kNothing, Recompute::kLayer}) {
      plan.recompute = request_.recompute.value_or(recompute);
      for (const int count : screens ? screened_counts(all, plan) : all) {
        plan.microbatches = count;
        SimulatedPlan found = ranking_.simulate(plan, owners);
        if (!best || is_better_plan(found, *best)) {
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

  const PlanRequest& request_;
  PlanRanking& ranking_;
  const SearchEffort effort_;
  const ScriptCosts* const script_;
};

}  // namespace

SimulatedPlan offer_schedules(const PlanRequest& request, const Plan& stages, PlanRanking& ranking,
                              SearchEffort effort) {
  return StageScheduler(request, ranking, effort).choose(stages);
}

SimulatedPlan offer_other_stages(const SimulatedPlan& earlier, Plan stages, PlanRanking& ranking) {
  stages.schedule = earlier.plan.schedule;
  stages.microbatches = earlier.plan.microbatches;
  stages.recompute = earlier.plan.recompute;
  stages.pending_calls = earlier.plan.pending_calls;
  return ranking.simulate(std::move(stages), earlier.owners);
}

SimulatedPlan schedule_stages(const PlanRequest& request, const Plan& stages) {
  PlanRanking ranking(request);
  offer_schedules(request, stages, ranking);
  return ranking.chosen();
}

SimulatedPlan schedule_placed_layers(const PlanRequest& request, const std::vector<int>& devices,
                                     const std::vector<bool>& streamed) {
  return schedule_stages(
      request, plan_with_ranks(layer_names(request.profile), devices, request.workers, streamed));
}

}  // namespace millrace
