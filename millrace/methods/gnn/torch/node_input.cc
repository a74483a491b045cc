// A graph model's input is a list of nodes. A saved run evaluates and predicts in one pass over the
// whole graph.
#include <fmt/format.h>

#include <string>

#include "millrace/methods/gnn/torch/commands/numbered_nodes.h"
#include "millrace/methods/gnn/torch/data/graph_batch.h"
#include "millrace/methods/gnn/torch/data/graph_dataset.h"
#include "millrace/methods/gnn/torch/method_data.h"
#include "millrace/runtime/train/indexed_input.h"

namespace millrace {
namespace {

Error graph_model_refusal(const char* what) {
  return Error(ErrorCode::kUnsupported,
               fmt::format("a graph model cannot take {}; give the trainer a graph dataset, and "
                           "call fit() and evaluate() without arguments",
                           what));
}

at::Tensor checked_dataset_nodes(const Dataset& train, const Tensors& inputs) {
  return checked_nodes(node_splits(train).num_nodes, inputs);
}

const gnn::Graph& graph_of_saved_run(const Dataset& train) {
  if (gnn::graph_of(train) == nullptr) {
    throw Error(ErrorCode::kInvalidArgument,
                "this run's model needs a graph; restore the dataset that it was trained on")
        .at_key("data");
  }
  return *gnn::graph_of(train);
}

void check_test_nodes(const Dataset& train, const std::string& run_dir) {
  if (gnn::graph_of(train) != nullptr && gnn::graph_of(train)->test.empty()) {
    throw Error(ErrorCode::kUnsupported, "this run's graph has no test nodes").in_file(run_dir);
  }
}

DatasetSums evaluate_saved_nodes(CheckpointModel& saved, const Dataset& train) {
  const gnn::Graph& graph = graph_of_saved_run(train);
  const Batch batch = whole_graph_batch(graph, saved.model());
  const Tensors outputs = saved.outputs_of(batch);
  const gnn::Block& block = *gnn::blocks_of(batch).front();
  return {split_loss(graph, block, saved.model(), outputs, graph.test),
          split_loss(graph, block, saved.model(), outputs, graph.validation)};
}

Tensors predict_saved_nodes(CheckpointModel& saved, const Dataset& train, const Tensors& inputs) {
  const gnn::Graph& graph = graph_of_saved_run(train);
  const at::Tensor nodes = checked_nodes(graph.num_nodes(), inputs);
  return {saved.outputs_of(whole_graph_batch(graph, saved.model())).front().index_select(0, nodes)};
}

}  // namespace

extern const IndexedInput graph_node_input = {
    .applies = [](const Model& model) { return model.num_hops() > 0; },
    .name = "nodes",
    .refusal = graph_model_refusal,
    .resolve_ids = numbered_nodes,
    .checked_indices = checked_dataset_nodes,
    .check_test_set = check_test_nodes,
    .evaluate = evaluate_saved_nodes,
    .predict = predict_saved_nodes,
};

}  // namespace millrace
