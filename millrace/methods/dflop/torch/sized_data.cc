#include "millrace/methods/dflop/torch/sized_data.h"

#include <fmt/format.h>

#include <algorithm>
#include <string>
#include <utility>

#include "millrace/base/error.h"
#include "millrace/base/random.h"
#include "millrace/methods/dflop/torch/balanced_feed.h"
#include "millrace/model/graph/converted.h"

namespace millrace::internal {
namespace {

// Samples are drawn for so many simulated steps, and at least so many for the distribution.
constexpr int64_t kSizedSteps = 24;
constexpr int64_t kSizedSamples = 8192;

// Why the samples cannot be assigned to microbatches by their sizes; empty if they can.
std::string why_not_sized(const ResolvedRun& job) {
  if (const ConvertedParts* converted = job.model().converted.get(); converted != nullptr) {
    if (!job.workload->streamed || !converted->signature.has_padding_mask()) {
      return "a converted model needs batches with an input `attention_mask` of shape [batch, "
             "length], and must accept any length";
    }
    if (!converted->whole_batch.empty()) {
      return converted->whole_batch;
    }
    if (job.config.train.local) {
      return "the auxiliary heads of [train.local] do not ignore padding";
    }
  } else if (job.workload->streamed || !job.data().train->sample_size(0)) {
    return "the dataset gives no sample sizes (Dataset::sample_size)";
  }
  if (job.model().mixes_samples()) {
    return "batch norm would make the result depend on the assignment";
  }
  return "";
}

}  // namespace

void check_assignment(const ResolvedRun& job) {
  if (!job.config.parallel.balances_samples()) {
    return;
  }
  if (const std::string reason = why_not_sized(job); !reason.empty()) {
    throw Error(ErrorCode::kUnsupported,
                fmt::format("samples cannot be balanced over microbatches: {}; set assignment = "
                            "\"in-order\"",
                            reason))
        .at_key("parallel.assignment");
  }
}

SizedData profile_sizes(const ResolvedRun& job, Measurements& measurements) {
  if (job.config.emulate || job.workload->streamed || !why_not_sized(job).empty()) {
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

  SizedLoad load{.weights = job.model().size_weights,
                 .balanced = job.config.parallel.balances_samples()};
  for (const SampleSize& size : sizes) {
    load.mean.add(size);
  }
  load.mean = load.mean.times(1 / load.mean.samples);
  for (int64_t step = 0; step < kSizedSteps; ++step) {
    load.steps.emplace_back(sizes.begin() + step * batch, sizes.begin() + (step + 1) * batch);
  }

  SizedData data;
  for (const std::vector<std::size_t>& chosen : choose_probes(sizes, batch)) {
    SizeTotals totals;
    std::vector<int64_t> samples;
    for (const std::size_t i : chosen) {
      totals.add(sizes[i]);
      samples.push_back(indices[i]);
    }
    data.probes.push_back({totals, measurements.probe(samples, totals)});
  }
  load.layers = fit_durations(data.probes, load.weights.encoder_layers);
  data.load = std::make_shared<const SizedLoad>(std::move(load));
  return data;
}

}  // namespace millrace::internal
