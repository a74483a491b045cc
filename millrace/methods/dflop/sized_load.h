// SizedLoad: what the simulator needs to know of variable-length data. A plain value.
#pragma once

#include <cstdint>
#include <vector>

#include "millrace/core/plan.h"
#include "millrace/core/profile.h"
#include "millrace/core/sample_size.h"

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

struct SizedLoad {
  SizeWeights weights{};
  bool balanced = false;                         // [parallel] assignment
  std::vector<LayerDuration> layers{};           // in the profile's order
  SizeTotals mean{};                             // of one sample of the dataset
  std::vector<std::vector<SampleSize>> steps{};  // typical steps; the simulator repeats them
};

// By stage, then by step x `parts` + microbatch: the microbatch's duration relative to that of
// `mean_samples` samples of mean size.
std::vector<std::vector<double>> relative_durations(const SizedLoad& load, const Plan& plan,
                                                    const Profile& profile, int64_t parts,
                                                    double mean_samples);

}  // namespace millrace
