// [parallel] graph, and [graph]: the options of the methods that it chooses from.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "millrace/core/run_config.h"
#include "millrace/methods/gnn/graph_plan.h"

namespace millrace {

struct GraphConfig {
  // pipegcn
  HaloSmoothing smoothing = GraphPlan().smoothing;
  double gamma = GraphPlan().gamma;
  // gnnpipe
  bool shuffle_chunks = GraphPlan().shuffle_chunks;
  // bgl. Neighbours sampled per node, from the hop next to the batch's nodes outwards. Hops beyond
  // the list use its last number.
  std::vector<int64_t> fanouts = {10, 5};
  double cache_share = 0.1;            // of the graph's nodes, whose features a rank caches
  std::string cache_policy = "fifo";   // or "degree", "none"
  std::string ordering = "proximity";  // of the training nodes; or "random"
  std::string partitioner = "bgl";     // or "random", "metis"
  int loader_threads = 0;              // per replica; 0: by the number of cores
  std::string store = "replicated";    // or "partitioned" among the processes
  double host_cache_share = 0.2;  // of the graph's nodes; only a partitioned store has this cache

  GraphPlan plan_for(GraphMethod method) const;  // with the options that it uses
  bool operator==(const GraphConfig&) const = default;
};

// Rejects the keys of methods other than `method`.
GraphConfig graph_config_from(Reader reader, GraphMethod method);
Value to_value(const GraphConfig& config, GraphMethod method);  // the keys of `method`

// A run keeps both in its `method_options`. "auto" in the file is kPartition with plan = "auto".
GraphMethod graph_method_of(const ParallelConfig& parallel);
void set_graph_method(ParallelConfig& parallel, GraphMethod method);
bool trains_full_graph(const ParallelConfig& parallel);
GraphConfig graph_options_of(const RunConfig& config);
// Keeps only the options of the run's method.
void set_graph_options(RunConfig& config, const GraphConfig& options);

}  // namespace millrace
