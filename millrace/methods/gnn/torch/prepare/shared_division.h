// One division of a graph for all processes of a run. METIS needs several times the memory of the
// graph's structure, so only process 0 runs it.
#pragma once

#include <cstdint>

#include "millrace/comm/world.h"
#include "millrace/methods/gnn/layout.h"

namespace millrace::internal {

// Collective. Returns, or throws, what gnn::divide() does in process 0. `world`: null for one
// process.
gnn::Division shared_division(World* world, const gnn::Adjacency& neighbours, int num_partitions,
                              int num_chunks, uint64_t seed);

}  // namespace millrace::internal
