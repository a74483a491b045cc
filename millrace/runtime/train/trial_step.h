// One training step whose gradients are returned, for a comparison with another implementation.
#pragma once

#include <cstdint>
#include <optional>
#include <vector>

#include "millrace/model/model.h"

namespace millrace {

struct TrialStep {
  double loss = 0;
  StateDict gradients{};              // of the mean loss, before clipping
  StateDict weights{};                // after the update
  double lr_scale = 1;                // by which the learning rate schedule multiplied train.lr
  std::vector<int64_t> part_sizes{};  // into which its batch was divided
  // If stages send each other compressed tensors. All other fields are of a step without that.
  std::optional<double> loss_with_codec{};
};

}  // namespace millrace
