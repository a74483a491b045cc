#include "millrace/methods/dflop/sized_load.h"

#include <algorithm>
#include <cstddef>
#include <map>
#include <string_view>

#include "millrace/base/error.h"
#include "millrace/methods/dflop/step_assignment.h"

namespace millrace {
namespace {

std::vector<SizeTotals> microbatch_totals(const SizedLoad& load, const StepLayout& layout) {
  std::vector<SizeTotals> all;
  for (const std::vector<SampleSize>& sizes : load.steps) {
    const Assignment assignment = load.balanced
                                      ? assign_step(sample_loads(sizes, load.weights), layout)
                                      : assign_in_order(sizes.size(), layout.microbatches);
    for (const std::vector<std::size_t>& microbatch : assignment) {
      SizeTotals& totals = all.emplace_back();
      for (const std::size_t sample : microbatch) {
        totals.add(sizes[sample]);
      }
    }
  }
  return all;
}

std::vector<LayerDuration> stage_durations(const SizedLoad& load, const Plan& plan,
                                           const Profile& profile) {
  std::map<std::string_view, const LayerDuration*> by_name;
  for (std::size_t l = 0; l < profile.layers.size(); ++l) {
    by_name[profile.layers[l].name] = &load.layers[l];
  }
  std::vector<LayerDuration> stages;
  for (const PlanStage& stage : plan.stages) {
    LayerDuration& sum = stages.emplace_back();
    for (const std::string& name : stage.layers) {
      const LayerDuration& layer = *by_name.at(name);
      sum.fixed_s += layer.fixed_s;
      sum.per_sample_s += layer.per_sample_s;
      sum.per_image_s += layer.per_image_s;
      sum.per_token_s += layer.per_token_s;
      sum.per_token_pair_s += layer.per_token_pair_s;
    }
  }
  return stages;
}

}  // namespace

PlanLoad SizedLoad::of_plan(const LoadRequest& request) const {
  const LoweredSchedule& lowered = request.lowered;
  if (!lowered.flush || request.on_demand) {
    return {};
  }
  MILLRACE_CHECK(layers.size() == request.profile.layers.size() && !steps.empty());
  const std::vector<SizeTotals> microbatches =
      microbatch_totals(*this, step_layout(lowered.ranks, lowered.microbatches_per_step));
  const std::vector<LayerDuration> durations =
      stage_durations(*this, request.plan, request.profile);
  PlanLoad load{.distinct_steps = std::ssize(steps)};
  for (std::size_t s = 0; s < durations.size(); ++s) {
    const double mean_s = durations[s].seconds(mean.times(request.samples));
    LoadOfStage& stage = load.stages.emplace_back();
    for (const SizeTotals& totals : microbatches) {
      stage.durations.push_back(mean_s > 0 ? durations[s].seconds(totals) / mean_s : 1.0);
    }
    stage.replicas.assign(lowered.stage_ranks[s].size(),
                          ReplicaLoad{.stash_factor = std::ranges::max(stage.durations)});
  }
  return load;
}

}  // namespace millrace
