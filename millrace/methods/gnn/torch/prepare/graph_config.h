// The part of a graph run's configuration that follows from its model and data.
#pragma once

#include "millrace/core/run_config.h"
#include "millrace/runtime/train/workload.h"

namespace millrace {

// A model with aggregating layers gets method `partition` unless it has one. Under a full-graph
// method, the batch becomes all training nodes. Throws Error(kInvalidArgument) if method, model and
// data do not fit. Idempotent, and changes nothing in other runs.
void settle_graph_config(RunConfig& config, const Workload& workload);

}  // namespace millrace
