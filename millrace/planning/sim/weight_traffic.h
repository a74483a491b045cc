// Who holds the trained weights of a script's plan, and what their exchange sends. It models
// call/internal/weight_exchange.h. Pure functions.
#pragma once

#include <cstdint>
#include <vector>

#include "millrace/core/weight_buckets.h"
#include "millrace/planning/sim/simulate.h"

namespace millrace {

// The trained weights of one layer that the same ranks read.
struct OwnedWeights {
  int owner = 0;
  std::vector<int> readers;  // ascending
  int64_t bytes = 0;
  int64_t largest_bytes = 0;
  int layer = 0;
  bool is_tied = false;
  double update_s = 0;
  std::vector<int> slice_owners{};  // of the largest weight, if it has several
};

// A tied weight counts once, with the first layer that uses it.
std::vector<OwnedWeights> owned_weights(const Plan& plan, const Profile& profile,
                                        const std::vector<TiedWeight>& ties);

// The same, with each slice of a weight as an entry of its own.
std::vector<OwnedWeights> owned_slices(const Plan& plan, const Profile& profile,
                                       const std::vector<TiedWeight>& ties);

// Returns the number of each layer's stage.
std::vector<int> stage_of_each_layer(const Plan& plan, const Profile& profile);

// Returns, by rank, the first rank of its process.
std::vector<int> first_ranks_of_processes(const Plan& plan, const PlanSimulation& run);

// Weights that a GPU copies from another one of its process, in every call.
struct LocalCopy {
  int source = 0;
  int reader = 0;
  double bytes = 0;
  bool has_gradient = false;
};

struct WeightTraffic {
  // Between processes. They are few, so that they are quick to simulate, and each stands for
  // messages of `message_bytes`.
  std::vector<WeightBucket> buckets;
  double message_bytes = 1;
  std::vector<LocalCopy> local_copies;
};

WeightTraffic weight_traffic(const Plan& plan, const Profile& profile, const PlanSimulation& run);

}  // namespace millrace
