// How the ranks of all processes share this process's cores. Functions that take a World are
// collective.
#pragma once

#include <map>
#include <string>
#include <vector>

#include "millrace/comm/world.h"

namespace millrace::internal {

// This process's physical cores, divided by the number of `core_ids` that overlap with them; at
// least 1. Each is the `usable_cores_id` of one user of cores, those of this process included.
int share_of_cores(const std::vector<std::string>& core_ids);

// The physical cores per rank of the process that has the fewest; at least 1. `world` may be null:
// then all `num_ranks` are in this process.
int cores_per_rank(World* world, int num_ranks);

// The CPUs of each of `ranks` that runs on this process's cores. Empty unless these ranks take all
// of the cores and no CPU twice, and no quota or other mask overlaps with them.
std::map<int, std::vector<int>> cpus_of_ranks(World& world, const std::vector<int>& ranks,
                                              int threads);

}  // namespace millrace::internal
