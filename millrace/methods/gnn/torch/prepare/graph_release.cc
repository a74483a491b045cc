#include "millrace/methods/gnn/torch/prepare/graph_release.h"

#include <cstddef>
#include <vector>

#include "millrace/base/heap.h"
#include "millrace/methods/gnn/graph_options.h"
#include "millrace/methods/gnn/torch/data/graph_dataset.h"
#include "millrace/methods/gnn/torch/prepare/graph_planning.h"

namespace millrace {

void release_whole_graph(ResolvedRun& run, Workload& workload, const World& world) {
  if (!graph_plan_of(run.plan).is_full_graph() || run.plan.microbatches > 1) {
    return;
  }
  std::vector<bool> is_evaluated_here;  // by partition
  for (const int rank : run.plan.stages.back().ranks) {
    is_evaluated_here.push_back(world.process_of(rank) == world.process());
  }
  const gnn::Division& division = internal::division_of(run);
  release_graph(workload.data, [&](gnn::Node node) -> bool {
    return is_evaluated_here[static_cast<std::size_t>(division.partition(node))];
  });
  run.prepared_data.reset();
  return_freed_memory();
}

void release_stored_graph(ResolvedRun& run, Workload& workload, const World& world) {
  if (graph_options_of(run.config).store == "partitioned" && world.spans_processes() &&
      !run.config.parallel.replicates()) {
    release_graph(workload.data, [](gnn::Node /*node*/) { return true; });
    return_freed_memory();
  }
}

}  // namespace millrace
