// Cuts a chain of layers for devices of unequal speed and memory. Candidates are compared by
// simulation. The request's schedule is 1f1b or gpipe. Pure functions.
#pragma once

#include <cstdint>

#include "millrace/planning/planner/placement/stage_scheduler.h"

namespace millrace {

// The devices that a pipeline visits. Each group holds the replicas of one stage.
struct DeviceChain {
  enum class Ends {
    kTogether,  // the last group has the first layers too
    kApart,
  };

  RankGroups groups;
  Ends ends = Ends::kApart;
  std::vector<int> stage_layers{};  // how many each stage has in a promising cut, if one is known

  auto operator<=>(const DeviceChain&) const = default;
};

// These two offer what they simulate to the ranking, and return the fastest.
//
// Screens the chain's own cut, or else the one that balances the layers' time and memory.
SimulatedPlan first_cut(const PlanRequest& request, const DeviceChain& chain, PlanRanking& ranking);
// Searches for the best cut. It stops when it has simulated about `most_actions`.
SimulatedPlan best_cut(const PlanRequest& request, const DeviceChain& chain, PlanRanking& ranking,
                       double most_actions);

// Returns one pipeline through all devices that there are layers for. Device 0 keeps both ends.
SimulatedPlan place_layers(const PlanRequest& request);

}  // namespace millrace
