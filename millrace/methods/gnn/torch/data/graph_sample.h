// The batch on which a graph model is profiled.
#pragma once

#include <cstdint>

#include "millrace/core/run_config.h"
#include "millrace/model/batch.h"
#include "millrace/runtime/train/workload.h"

namespace millrace {

// Enough rows to outgrow a core's caches, and few enough that profiling takes little memory.
inline constexpr int64_t kMostProfiledNodes = 16384;

// So many of the graph's nodes, evenly spaced, with their features, labels and degrees. Each edge
// leads to a sampled node near its other end, so the batch has the graph's edges per node
// and no halo. With all nodes it is the graph itself.
//
// Under bgl it is instead a step of that many training nodes with their sampled neighbours.
Batch graph_sample(const RunConfig& config, const Workload& workload, int64_t nodes);

}  // namespace millrace
