// Frees the whole graph in a process whose session has built its partitions.
#pragma once

#include "millrace/comm/world.h"
#include "millrace/runtime/train/prepare.h"

namespace millrace {

// Drops the graph of the run's workload and the run's division, and returns their memory to the
// system. The splits keep this process's nodes. No further session can be made of the run or its
// copies. Does nothing with several chunks, whose sessions go on reading the graph.
void release_whole_graph(ResolvedRun& run, Workload& workload, const World& world);

// Likewise under bgl with a partitioned store. The splits keep all nodes. Does nothing if the run
// replicates its state, because survivors partition the graph again.
void release_stored_graph(ResolvedRun& run, Workload& workload, const World& world);

}  // namespace millrace
