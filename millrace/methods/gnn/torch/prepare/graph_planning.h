// Planning under a full-graph method: the stages, the division of the graph, and the text that
// describes it. Deterministic, so that all processes come to one plan.
#pragma once

#include <cstdint>
#include <functional>
#include <string>
#include <vector>

#include "millrace/train/prepare.h"

namespace millrace::internal {

// The layers of each stage: every aggregating layer but the model's first layer begins one. Throws
// Error(kUnsupported) unless the model is a chain.
std::vector<std::vector<std::string>> graph_stages(const Model& model);

// Fills in the job's plan (unless it `keeps_plan`), division, profile and `simulated_as.graph`, and
// lists the layouts that it did not choose as alternatives. The rest of `simulated_as` must be set.
// Collective; `world` is null for one process.
void plan_full_graph(ResolvedRun& job, World* world,
                     const std::function<Profile(int64_t nodes)>& profile_of, bool keeps_plan);

// Lines of describe(): the method, the partitions and the bytes of a step.
std::string describe_full_graph(const ResolvedRun& job);

}  // namespace millrace::internal
