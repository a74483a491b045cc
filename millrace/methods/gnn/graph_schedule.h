// The schedule of the full-graph methods. A rank holds consecutive stages. It runs their forwards
// chunk by chunk, then their backwards with chunks and stages reversed, then a flush.
//
// Source: Chen et al., "GNNPipe: Scaling Deep GNN Training with Pipelined Model Parallelism",
// arXiv:2308.10087. With one chunk and one group of stages it is plain data parallelism.
//
// find_schedule() knows it, but schedules() does not list it: [parallel] graph chooses it.
#pragma once

#include "millrace/schedule/registry.h"

namespace millrace {

const ScheduleEntry& graph_schedule();

// The shape of a plan whose consecutive stages with the same ranks form groups. Throws
// Error(kInvalidArgument) if groups differ in size or share a rank.
ScheduleConfig graph_schedule_config(const Plan& plan);

}  // namespace millrace
