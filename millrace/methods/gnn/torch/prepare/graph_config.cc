#include "millrace/methods/gnn/torch/prepare/graph_config.h"

#include <fmt/format.h>

#include "millrace/base/error.h"
#include "millrace/methods/gnn/graph_options.h"
#include "millrace/methods/gnn/graph_run.h"
#include "millrace/methods/gnn/torch/method_data.h"

namespace millrace {

void settle_graph_config(RunConfig& config, const Workload& workload) {
  ParallelConfig& parallel = config.parallel;
  const Model& model = workload.model;
  if (model.num_hops() == 0 && graph_method_of(parallel) != GraphMethod::kNoGraph) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("{} has no layer that aggregates over a graph; remove this key, or use "
                            "gcn, graphsage, gat or gcnii",
                            model.name))
        .at_key("parallel.graph");
  }
  if (model.num_hops() > 0 && gnn::graph_of(*workload.data.train) == nullptr) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("{} is a graph network, but the data is no graph; use dataset graph, "
                            "wordnet or communities",
                            model.name))
        .at_key("data");
  }
  if (model.num_hops() > 0 && graph_method_of(parallel) == GraphMethod::kNoGraph) {
    set_graph_method(parallel, GraphMethod::kPartition);
  }
  settle_graph_keys(parallel);
  if (trains_full_graph(parallel)) {
    config.train.batch = workload.data.train->size();
  }
}

}  // namespace millrace
