// Makes a plan fit the devices' memory, as the simulator predicts it. Deterministic.
#pragma once

#include <optional>
#include <string>

#include "millrace/base/error.h"
#include "millrace/planning/planner/planner.h"

namespace millrace {

// For planners whose own estimate of memory is not to decide.
Cluster without_memory_limit(Cluster cluster);

// Describes the rank that exceeds its device's memory by the largest factor, if one does:
// "rank 2 needs 5.1 GB and has 4.0 GB". `memory` is by rank.
std::optional<std::string> memory_shortage(const std::vector<MemoryUse>& memory,
                                           const Cluster& cluster);

// `plan` if it fits, and otherwise the fastest plan found that does, with a note on the change.
// It may differ in those of microbatches, recompute and shard that the request leaves open and, if
// `moves_layers`, in stages and replicas. Throws Error(kInvalidArgument) if nothing fits, with the
// least memory that would do and the settings that reach it.
Plan fit_memory(const Plan& plan, const PlanRequest& request, bool moves_layers);
// Whether it is that error, which planners throw too.
bool is_memory_shortage(const Error& error);

}  // namespace millrace
