// Places a chain of layers on devices of unequal speed and memory. Device 0 keeps both ends of the
// chain, and every other device one run of the layers between. Candidates are compared by
// simulation. The request's schedule is 1f1b or gpipe, and the plans get its placed variant. Pure
// functions.
#pragma once

#include <string>
#include <vector>

#include "millrace/planner/planner.h"

namespace millrace {

// A candidate, after its simulation.
struct LayerPlacement {
  std::vector<int> devices;  // by layer
  Plan plan;                 // with its memory; ranks are devices
  double step_s = 0;
  double missing_bytes = 0;  // a weighted sum over all devices; 0 if the plan fits
};

// Returns a plan with one stage for each run of layers that have the same rank. A `streamed` layer
// starts a stage too. Both are by layer, and `streamed` may be empty.
Plan plan_with_ranks(const std::vector<std::string>& layers, const std::vector<int>& ranks,
                     int workers, const std::vector<bool>& streamed = {});

// Chooses the microbatches and the recomputation for layers that have their devices. If no choice
// fits, it returns the one that lacks the least memory.
LayerPlacement schedule_placed_layers(const PlanRequest& request, const std::vector<int>& devices,
                                      const std::vector<bool>& streamed = {});

// Chooses the devices too. It uses all that there are layers for.
LayerPlacement place_layers(const PlanRequest& request);

}  // namespace millrace
