#include "millrace/methods/gnn/torch/prepare/graph_release.h"

#include <cstddef>
#include <memory>
#include <vector>

#include "millrace/base/heap.h"
#include "millrace/methods/gnn/torch/data/graph_dataset.h"

namespace millrace {

void release_whole_graph(ResolvedRun& run, const World& world) {
  if (!run.plan.graph.is_full_graph() || run.plan.microbatches > 1) {
    return;
  }
  std::vector<bool> is_evaluated_here;  // by partition
  for (const int rank : run.plan.stages.back().ranks) {
    is_evaluated_here.push_back(world.process_of(rank) == world.process());
  }
  release_graph(std::const_pointer_cast<Workload>(run.workload)->data, [&](gnn::Node node) -> bool {
    return is_evaluated_here[static_cast<std::size_t>(run.division->partition(node))];
  });
  run.division.reset();
  return_freed_memory();
}

}  // namespace millrace
