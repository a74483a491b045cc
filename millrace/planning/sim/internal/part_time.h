// How long one rank computes for its part of a layer. That is more than its share of the profiled
// time, because it repeats some of the others' work and copies tensors. Pure functions.
#pragma once

#include "millrace/core/profile.h"

namespace millrace::internal {

// The least time per byte in which a layer wrote its output or updated its weights. Neither is
// faster than a copy. 0 if the profile counts no operations, as an imported one does not.
double copy_s_per_byte(const Profile& profile);

struct LayerPart {
  double share = 1;  // of the output
  int rows = 1;      // degrees
  int columns = 1;
  int shards = 1;
  double input_bytes = 0;  // of the whole layer
  double gathered_bytes = 0;
  bool sums_weights = false;  // with other tiles
  double copy_s_per_byte = 0;
};

struct PartTime {
  double forward_s = 0;
  double input_gradient_s = 0;
  double weight_gradient_s = 0;
};

// Without messages.
PartTime part_time(const LayerProfile& layer, const LayerPart& part);

}  // namespace millrace::internal
