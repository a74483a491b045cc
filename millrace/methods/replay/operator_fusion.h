// Chooses the layers of a stage that are worth merging. A pure function of the profile.
//
// Source: Hu et al., dPRO, MLSys 2022, arXiv:2205.02473, operator fusion. It profiles each fused
// operator. The estimate here is reconstructed: merging saves a layer's fixed cost, which is at
// most the time of the model's fastest layer, and two pointwise layers take as long as the slower.
#pragma once

#include <string>
#include <vector>

#include "millrace/core/profile.h"
#include "millrace/methods/replay/regroup.h"

namespace millrace {

struct FusedLayers {
  std::string first;
  std::string last;
  double saved_s = 0;  // in the forward and backward pass of one microbatch
};

// Ranges of the stage's `layers`, in the model's order. `reduction` is zero without replicas.
std::vector<FusedLayers> choose_fused_layers(const Profile& profile,
                                             const std::vector<std::string>& layers, double samples,
                                             const ReductionLine& reduction);

}  // namespace millrace
