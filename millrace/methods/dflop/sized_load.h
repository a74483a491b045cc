// SizedLoad: what the simulator needs to know of variable-length data. Its profile is that of
// mean samples.
#pragma once

#include <vector>

#include "millrace/core/sample_size.h"
#include "millrace/planning/sim/microbatch_load.h"

namespace millrace {

// The seconds of a layer's forward and backward pass over one microbatch.
struct LayerDuration {
  double fixed_s = 0;
  double per_sample_s = 0;
  double per_image_s = 0;
  double per_token_s = 0;
  double per_token_pair_s = 0;

  double seconds(const SizeTotals& totals) const {
    return fixed_s + per_sample_s * totals.samples + per_image_s * totals.images +
           per_token_s * totals.tokens + per_token_pair_s * totals.token_pairs;
  }
};

struct SizedLoad final : MicrobatchLoad {
  SizeWeights weights{};
  bool balanced = false;                         // [parallel] assignment
  std::vector<LayerDuration> layers{};           // in the profile's order
  SizeTotals mean{};                             // of one sample of the dataset
  std::vector<std::vector<SampleSize>> steps{};  // typical steps; the simulator repeats them

  // With a flush and a fixed deal, each microbatch takes its own time. Saved activations are taken
  // to grow with that time, and every stash is as large as the largest.
  PlanLoad of_plan(const LoadRequest& request) const override;
};

}  // namespace millrace
