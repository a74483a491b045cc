// The memory limits that a run is planned for.
#pragma once

#include <vector>

#include "millrace/comm/world.h"
#include "millrace/sim/ties.h"
#include "millrace/train/prepare.h"

namespace millrace::internal {

// Sets the memory of the job's cluster: [parallel] memory_bytes, or else what each rank may use
// now, but no more than a cluster file says. Collective; `world` is null for a single process.
void set_memory_limits(ResolvedRun& job, World* world);

// False for an emulated model without memory_bytes: it allocates nothing that it is predicted to.
bool must_fit_memory(const RunConfig& config);

std::vector<TiedWeight> tied_weights(const Model& model);

// The part of a rank's predicted weight_bytes that is frozen.
int64_t predicted_frozen_bytes(const ResolvedRun& job, int rank);

}  // namespace millrace::internal
