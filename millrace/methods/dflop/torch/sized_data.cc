// Prepares a run on variable-length data, whose Dataset has sample_size().
#include <fmt/format.h>

#include <algorithm>
#include <memory>
#include <string>
#include <vector>

#include "millrace/base/random.h"
#include "millrace/methods/dflop/size_profile.h"
#include "millrace/methods/dflop/torch/balanced_feed.h"
#include "millrace/runtime/train/internal/run_checks.h"
#include "millrace/runtime/train/prepare/hooks.h"

namespace millrace {
namespace {

// Samples are drawn for so many simulated steps, and at least so many for the distribution.
constexpr int64_t kSizedSteps = 24;
constexpr int64_t kSizedSamples = 8192;

// Collects the distribution of sizes and profiles a few microbatches, unless the samples have no
// sizes or the run's times do not follow them.
MeasuredLoad profile_sizes(const ResolvedRun& job, const ProbeSamples& probe) {
  if (job.config.emulate || job.workload->streamed || !internal::why_not_sized(job).empty()) {
    return {};
  }
  const Dataset& train = *job.data().train;
  const int64_t batch = std::min(job.config.train.batch, train.size());
  const RandomKey key = RandomKey(job.config.train.seed).with("sizes");
  std::vector<int64_t> indices(
      static_cast<std::size_t>(std::max(kSizedSamples, kSizedSteps * batch)));
  for (std::size_t i = 0; i < indices.size(); ++i) {
    indices[i] = static_cast<int64_t>(key.below(i, static_cast<uint64_t>(train.size())));
  }
  const std::vector<SampleSize> sizes = sample_sizes(train, indices);

  const auto shared = std::make_shared<SizedLoad>();
  SizedLoad& load = *shared;
  load.weights = job.model().size_weights;
  load.balanced = job.config.parallel.balances_samples();
  for (const SampleSize& size : sizes) {
    load.mean.add(size);
  }
  load.mean = load.mean.times(1 / load.mean.samples);
  for (int64_t step = 0; step < kSizedSteps; ++step) {
    load.steps.emplace_back(sizes.begin() + step * batch, sizes.begin() + (step + 1) * batch);
  }

  std::vector<SizeProbe> probes;
  for (const std::vector<std::size_t>& chosen : choose_probes(sizes, batch)) {
    SizeTotals totals;
    std::vector<int64_t> samples;
    for (const std::size_t i : chosen) {
      totals.add(sizes[i]);
      samples.push_back(indices[i]);
    }
    const std::string name =
        fmt::format("sizes {} {} {}", totals.images, totals.tokens, totals.token_pairs);
    probes.push_back({totals, probe(samples, name)});
  }
  load.layers = fit_durations(probes, load.weights.encoder_layers);
  return {shared,
          [shared, probes](int64_t samples) { return mean_profile(probes, *shared, samples); }};
}

}  // namespace

extern const PreparationHooks dflop_preparation = {.measure_load = profile_sizes};

}  // namespace millrace
