// The batch on which a graph model is profiled.
#pragma once

#include <cstdint>
#include <optional>

#include "millrace/core/run_config.h"
#include "millrace/gnn/graph.h"
#include "millrace/model/model.h"

namespace millrace {

// Enough rows to outgrow a core's caches, and few enough that profiling takes little memory.
inline constexpr int64_t kMostProfiledNodes = 16384;

// The smaller of `nodes`, the graph's nodes and kMostProfiledNodes.
int64_t profiled_nodes(const gnn::Graph& graph, int64_t nodes);

// So many of the graph's nodes, evenly spaced, with their features, labels and degrees. Each edge
// leads to a sampled node near its other end, so the batch has the graph's edges per node
// and no halo. With all nodes it is the graph itself.
//
// With `sampling` it is instead a step of that many training nodes with their sampled neighbours.
Batch graph_sample(const gnn::Graph& graph, const Model& model, int64_t nodes,
                   const std::optional<GraphConfig>& sampling);

// [graph] of a run under bgl; else nothing.
std::optional<GraphConfig> sampling_of(const RunConfig& config);

}  // namespace millrace
