// The range of a predicted step time. A profile's times come from its fastest passes, so the
// prediction is the range's lower end.
#pragma once

#include <cstdint>

#include "millrace/planning/sim/simulate.h"

namespace millrace {

// The upper end: simulate_plan()'s step time if each pass of each layer is slower by the
// interquartile range of its repeats. 0 if the profile has no spreads.
double simulate_slow_step_s(const Plan& plan, Profile profile, const Cluster& cluster,
                            int64_t batch, const PlanSimulation& run = {});

}  // namespace millrace
