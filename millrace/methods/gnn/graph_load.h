// GraphLoad: what the simulator needs to know of a divided graph. The samples of its profile are
// nodes.
#pragma once

#include <cstdint>
#include <vector>

#include "millrace/core/plan.h"
#include "millrace/methods/gnn/graph_plan.h"
#include "millrace/methods/gnn/layout.h"
#include "millrace/planning/sim/microbatch_load.h"

namespace millrace {

// Bytes for one node.
struct GraphStageRows {
  int64_t halo_bytes = 0;    // of the input that the stage's first layer aggregates
  int64_t output_bytes = 0;  // of all that its last layer hands on
};

// Parts are numbered like the microbatches of a step: partition x num_chunks + chunk.
struct GraphLoad final : MicrobatchLoad {
  int num_chunks = 1;
  std::vector<gnn::PartSizes> parts;
  std::vector<GraphStageRows> stages;

  PlanLoad of_plan(const LoadRequest& request) const override;

  int num_partitions() const { return static_cast<int>(parts.size()) / num_chunks; }
  int64_t num_nodes() const;
  int64_t own_nodes(int partition) const;
  int64_t halo_nodes(int partition) const;
  // Own and halo nodes of all partitions, over the graph's nodes.
  double replication_factor() const;
  double mean_part_nodes() const;

  // An estimate of each part's computing time, relative to a part of mean size that has no halo.
  std::vector<double> relative_work() const;
  // An estimate of the partition's saved activations, relative to the same.
  double relative_stash(int partition) const;
  // Of a stage's embedding store on a partition, with the halo messages that wait for it.
  int64_t store_bytes(const GraphPlan& method, int stage, int partition) const;
};

// Payload that all ranks together send in a step, forward and backward. The all-reduce of the
// weight gradients comes on top.
struct GraphTraffic {
  int64_t halo_bytes = 0;      // between the partitions of a stage
  int64_t boundary_bytes = 0;  // between stages on different ranks
  bool operator==(const GraphTraffic&) const = default;
};
GraphTraffic graph_traffic(const Plan& plan, const GraphLoad& load);

}  // namespace millrace
