#include "millrace/methods/gnn/torch/data/graph_sample.h"

#include <cstddef>
#include <memory>
#include <utility>

#include "millrace/base/error.h"
#include "millrace/methods/gnn/graph_options.h"
#include "millrace/methods/gnn/sampling/order.h"
#include "millrace/methods/gnn/sampling/sampler.h"
#include "millrace/methods/gnn/torch/data/graph_batch.h"
#include "millrace/methods/gnn/torch/method_data.h"

namespace millrace {

Batch graph_sample(const RunConfig& config, const Workload& workload, int64_t nodes) {
  const gnn::Graph& graph = *gnn::graph_of(*workload.data.train);
  const Model& model = workload.model;
  if (graph_method_of(config.parallel) == GraphMethod::kBgl) {
    const gnn::TrainingOrder order(graph, graph_options_of(config).ordering, nodes, /*seed=*/0);
    const gnn::NeighbourSampler sampler(graph.neighbours, model.num_hops(),
                                        graph_options_of(config).fanouts,
                                        /*seed=*/0);
    return sampled_batch(graph, model, sampler.blocks(order.step(0), 0), graph.train);
  }
  MILLRACE_CHECK(nodes >= 1 && nodes <= graph.num_nodes());
  const gnn::Adjacency& all = graph.neighbours;
  auto block = std::make_shared<gnn::Block>();
  for (int64_t row = 0; row < nodes; ++row) {
    const auto node = static_cast<std::size_t>(row * graph.num_nodes() / nodes);
    block->sources.push_back(static_cast<gnn::Node>(node));
    block->degrees.push_back(static_cast<gnn::Node>(all.offsets[node + 1] - all.offsets[node]));
    for (int64_t edge = all.offsets[node]; edge < all.offsets[node + 1]; ++edge) {
      const int64_t neighbour = all.columns[static_cast<std::size_t>(edge)];
      block->neighbours.columns.push_back(
          static_cast<gnn::Node>(neighbour * nodes / graph.num_nodes()));
    }
    block->neighbours.offsets.push_back(std::ssize(block->neighbours.columns));
  }
  block->transposed = gnn::transpose(block->neighbours, nodes);
  Batch batch{block_features(graph, *block, model), block_labels(graph, *block, graph.train)};
  batch.method_data = gnn::Blocks{std::move(block)};
  return batch;
}

}  // namespace millrace
