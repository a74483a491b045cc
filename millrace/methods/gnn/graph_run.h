// The keys of run.toml in a run of a graph network: their defaults, and which of them a method
// uses. Pure functions.
#pragma once

#include <string>

#include "millrace/base/document.h"
#include "millrace/core/run_config.h"
#include "millrace/methods/gnn/graph_options.h"

namespace millrace {

// parallel.graph, or if that is unset and `model` is a builtin graph network, kPartition.
GraphMethod graph_method_of(const ParallelConfig& parallel, const std::string& model);

// What the keys of [train] are where `given`, the file's table, leaves them unset. A builtin graph
// model has the optimizer of its paper, unless the file names another.
void set_graph_train_defaults(const std::string& model, GraphMethod method, const Value& given,
                              TrainConfig& train);

// gnnpipe's microbatches where the file leaves them unset.
int default_graph_chunks(const ParallelConfig& parallel);

// Sets the schedule and the planner that parallel.graph implies, and leaves no key open. Throws
// Error(kInvalidArgument) at a key that the method does not use. Idempotent.
void settle_graph_keys(ParallelConfig& parallel);

}  // namespace millrace
