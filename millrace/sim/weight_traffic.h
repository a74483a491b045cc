// Who holds the trained weights of a script's plan, and what their exchange sends. It models
// call/internal/weight_exchange.h. Pure functions.
#pragma once

#include <cstdint>
#include <map>
#include <utility>
#include <vector>

#include "millrace/sim/simulate.h"

namespace millrace {

// Trained weights with one owner, which the same ranks read.
struct OwnedWeights {
  int owner = 0;
  std::vector<int> readers;  // ascending
  int64_t bytes = 0;
  int64_t largest_bytes = 0;
  int64_t layers = 0;
  double update_s = 0;
};

// A tied weight counts once, with the first layer that uses it.
std::vector<OwnedWeights> owned_weights(const Plan& plan, const Profile& profile,
                                        const std::vector<TiedWeight>& ties);

struct Flow {
  double bytes = 0;
  double messages = 0;
};
using Flows = std::map<std::pair<int, int>, Flow>;  // by sender and receiver

// The way of the weights to their readers. Their gradients take the opposite way.
struct WeightTraffic {
  Flows between_processes;
  bool has_relays = false;
  // Between the GPUs of one process, where every call copies what another GPU holds.
  Flows within_processes;
  Flows frozen_within_processes;
};

WeightTraffic weight_traffic(const Plan& plan, const Profile& profile, const PlanSimulation& run);

}  // namespace millrace
