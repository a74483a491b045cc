#include "millrace/methods/gnn/torch/runtime/graph_mode.h"

#include <any>

#include "millrace/base/error.h"
#include "millrace/comm/world_collectives.h"
#include "millrace/methods/gnn/graph_options.h"
#include "millrace/methods/gnn/torch/data/graph_dataset.h"
#include "millrace/methods/gnn/torch/method_data.h"
#include "millrace/methods/gnn/torch/runtime/partition_feed.h"
#include "millrace/runtime/train/coordination.h"

namespace millrace {
namespace {

DataModeFactory select_graph_mode(const DataModeRequest& request) {
  if (graph_plan_of(request.plan).method == GraphMethod::kNoGraph) {
    return {};
  }
  const gnn::Graph* graph = request.data == nullptr ? nullptr : gnn::graph_of(*request.data->train);
  MILLRACE_CHECK(graph != nullptr, "the plan of a graph network needs the graph");
  if (!graph_plan_of(request.plan).is_full_graph()) {
    return sampled_graph_mode(*request.data, *graph, graph_options_of(request.config));
  }
  std::shared_ptr<const gnn::Division> division;
  if (request.prepared.has_value()) {
    division = std::any_cast<std::shared_ptr<const gnn::Division>>(request.prepared);
  }
  return full_graph_mode(*request.data, *graph, division);
}

}  // namespace

// In a pool, a graph's few, huge tensors would leave gaps as large as themselves.
DataModeTraits GraphMode::traits() const { return {.recovers = false, .pools_tensors = false}; }

std::unique_ptr<BatchSource> GraphMode::source_in_order(const Dataset& /*train*/,
                                                        const SampleOrder& /*order*/) const {
  throw Error(ErrorCode::kUnsupported,
              "this command trains on independent samples, not on a graph; use `millrace train` "
              "or `millrace compare`")
      .at_key("parallel.graph");
}

std::optional<DatasetSums> GraphMode::evaluate(const Dataset& dataset,
                                               const std::function<bool()>& stop_requested) {
  if (stop_requested && stop_requested()) {
    return std::nullopt;
  }
  const NodeSplits splits = node_splits(dataset);
  const std::span<const gnn::Node> nodes =
      &dataset == data_.test.get() ? splits.test : splits.train;
  const std::vector<LossSums> sums = evaluate_nodes({nodes, splits.validation});
  return DatasetSums{.sums = sums[0], .validation = sums[1]};
}

std::vector<Tensors> GraphMode::predict(BatchStream& inputs,
                                        const std::function<bool()>& /*stop_requested*/) {
  std::vector<Tensors> outputs;
  while (const std::optional<StepInput> nodes = inputs.next()) {
    outputs.push_back(Tensors{predict_nodes(nodes->batch.input)});
  }
  return outputs;
}

void check_same_partitions(World& world, const std::vector<int32_t>& parts) {
  if (!all_equal(world, division_digest(parts), kPatienceS)) {
    throw Error(ErrorCode::kInvalidArgument,
                "the processes partitioned the graph differently; use the same versions of "
                "Millrace and METIS on all hosts");
  }
}

extern const DataModeEntry gnn_data_mode = {.select = select_graph_mode};

}  // namespace millrace
