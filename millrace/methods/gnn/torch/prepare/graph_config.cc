#include "millrace/methods/gnn/torch/prepare/graph_config.h"

#include <fmt/format.h>

#include "millrace/base/error.h"
#include "millrace/methods/gnn/graph_run.h"

namespace millrace {

void settle_graph_config(RunConfig& config, const Workload& workload) {
  ParallelConfig& parallel = config.parallel;
  const Model& model = workload.model;
  if (model.num_hops() == 0 && parallel.graph != GraphMethod::kNoGraph) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("{} has no layer that aggregates over a graph; remove this key, or use "
                            "gcn, graphsage, gat or gcnii",
                            model.name))
        .at_key("parallel.graph");
  }
  if (model.num_hops() > 0 && workload.data.train->graph() == nullptr) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("{} is a graph network, but the data is no graph; use dataset graph, "
                            "wordnet or communities",
                            model.name))
        .at_key("data");
  }
  if (model.num_hops() > 0 && parallel.graph == GraphMethod::kNoGraph) {
    parallel.graph = GraphMethod::kPartition;
  }
  settle_graph_keys(parallel);
  if (parallel.trains_full_graph()) {
    config.train.batch = workload.data.train->size();
  }
}

}  // namespace millrace
