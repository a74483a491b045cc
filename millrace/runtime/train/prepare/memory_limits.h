// The memory limits that a run is planned for.
#pragma once

#include <vector>

#include "millrace/comm/world.h"
#include "millrace/planning/sim/ties.h"
#include "millrace/runtime/train/prepare.h"

namespace millrace::internal {

// Sets the memory of the job's cluster: [parallel] memory_bytes, or else what each rank may use
// now, but no more than a cluster file says. Collective; `world` is null for a single process.
void set_memory_limits(ResolvedRun& job, World* world);

// False for an emulated model without memory_bytes: it allocates nothing that it is predicted to.
bool must_fit_memory(const RunConfig& config);

// Whether the limits are what the ranks may use now, and not given by the user.
bool has_measured_limit(const RunConfig& config);

// Returns the share of the frozen weights that is already in the memory of the devices that
// compute, so that a measured limit excludes it. Collective.
double resident_frozen_share(const ResolvedRun& job, World* world);

// Raises each rank's limit by this share of the frozen weights that the job's prediction counts.
void add_resident_frozen_bytes(ResolvedRun& job, double share);

// Returns the memory of each process beside the job's tensors, for its first rank. Empty unless the
// ranks compute on CPUs and their costs are measured. Collective.
std::vector<RankOverhead> measure_overhead(const ResolvedRun& job, World* world);

std::vector<TiedWeight> tied_weights(const Model& model);

// The part of a rank's predicted weight_bytes that is frozen.
int64_t predicted_frozen_bytes(const ResolvedRun& job, int rank);

}  // namespace millrace::internal
