#include "millrace/methods/dflop/sized_load.h"

#include <cstddef>
#include <map>
#include <string_view>

#include "millrace/base/error.h"
#include "millrace/core/assignment.h"

namespace millrace {
namespace {

std::vector<SizeTotals> microbatch_totals(const SizedLoad& load, int64_t parts) {
  std::vector<SizeTotals> all;
  for (const std::vector<SampleSize>& sizes : load.steps) {
    const Assignment assignment = load.balanced
                                      ? assign_balanced(sample_loads(sizes, load.weights), parts)
                                      : assign_in_order(sizes.size(), parts);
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

std::vector<std::vector<double>> relative_durations(const SizedLoad& load, const Plan& plan,
                                                    const Profile& profile, int64_t parts,
                                                    double mean_samples) {
  MILLRACE_CHECK(load.layers.size() == profile.layers.size() && !load.steps.empty());
  const std::vector<SizeTotals> microbatches = microbatch_totals(load, parts);
  std::vector<std::vector<double>> relative;
  for (const LayerDuration& stage : stage_durations(load, plan, profile)) {
    const double mean_s = stage.seconds(load.mean.times(mean_samples));
    std::vector<double>& own = relative.emplace_back();
    for (const SizeTotals& totals : microbatches) {
      own.push_back(mean_s > 0 ? stage.seconds(totals) / mean_s : 1.0);
    }
  }
  return relative;
}

}  // namespace millrace
