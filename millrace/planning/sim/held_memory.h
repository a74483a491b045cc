// The memory that a rank holds during a whole step, where that is not the sum over its stages.
#pragma once

#include <cstdint>
#include <vector>

#include "millrace/planning/sim/simulate.h"

namespace millrace {

// Returns the most frozen bytes that a rank holds at once: those of its resident layers, and those
// of two streamed layers that follow each other. `ranks` and `streamed` are by layer.
int64_t held_frozen_bytes(const Profile& profile, const std::vector<int>& ranks,
                          const std::vector<bool>& streamed, int rank);

// By layer of the profile: the first rank of its stage, and whether the plan streams it.
std::vector<int> ranks_of_layers(const Plan& plan, const Profile& profile);
std::vector<bool> streamed_flags(const Plan& plan, const Profile& profile);

// Corrects the stages' costs for the weights that they share, borrow or stream.
void share_weights(std::vector<StageCost>& costs, const Plan& plan, const Profile& profile,
                   const PlanSimulation& run);

// Adds each rank's overhead to its peak, and takes away the gradients that replicas share.
void correct_peaks(Simulation& simulation, const Plan& plan, const Profile& profile,
                   const PlanSimulation& run);

}  // namespace millrace
