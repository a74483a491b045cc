// Preparing a run on variable-length data, whose Dataset has sample_size().
#pragma once

#include <memory>
#include <vector>

#include "millrace/methods/dflop/size_profile.h"
#include "millrace/train/internal/measurements.h"
#include "millrace/train/prepare.h"

namespace millrace::internal {

// Rejects assignment = "balanced" for a model or dataset that cannot have it.
void check_assignment(const ResolvedRun& job);

struct SizedData {
  std::vector<SizeProbe> probes{};
  std::shared_ptr<const SizedLoad> load{};
};

// Collects the distribution of sizes and profiles a few microbatches. Collective. `load` is null if
// the samples have no sizes, or the run's times do not follow them.
SizedData profile_sizes(const ResolvedRun& job, Measurements& measurements);

}  // namespace millrace::internal
