// Simulates a script's whole step: the updates, the script's own time, and each call's commands,
// inputs, weights, passes, outputs and gradients. All transfers share the same links. It follows
// call/runner.h and call/accumulator.h. Pure functions.
#pragma once

#include "millrace/planning/sim/simulate.h"

namespace millrace {

// Replaces the times in the simulation of one call's passes by those of a step. A rank's `busy_s`
// remains that of one call, and includes the messages that interrupt its passes.
void simulate_script_step(Simulation& simulation, const Plan& plan, const Profile& profile,
                          const Cluster& cluster, const PlanSimulation& run);

// Returns how many calls that simulates. The others of a step are extrapolated.
int simulated_calls(const Plan& plan, const ScriptCosts& script);

}  // namespace millrace
