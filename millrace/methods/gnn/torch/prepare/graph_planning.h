// Planning under a full-graph method: the stages, the division of the graph, and the text that
// describes it. Deterministic, so that all processes come to one plan.
#pragma once

#include <string>
#include <vector>

#include "millrace/methods/gnn/graph_load.h"
#include "millrace/methods/gnn/layout.h"
#include "millrace/runtime/train/prepare.h"
#include "millrace/runtime/train/prepare/hooks.h"

namespace millrace::internal {

// The layers of each stage: every aggregating layer but the model's first layer begins one. Throws
// Error(kUnsupported) unless the model is a chain.
std::vector<std::vector<std::string>> graph_stages(const Model& model);

// See FullBatchPlanner::plan. Lists the layouts that it did not choose as alternatives.
// `simulated_as` must be set.
void plan_full_graph(ResolvedRun& job, World* world, const ProfileOf& profile_of, bool keeps_plan);

// What plan_full_graph() has left in the job. The division is gone after release_whole_graph().
const gnn::Division& division_of(const ResolvedRun& job);
const GraphLoad& graph_load_of(const ResolvedRun& job);

// Lines of describe(): the method, the partitions and the bytes of a step.
std::string describe_full_graph(const ResolvedRun& job);

}  // namespace millrace::internal
