// The tensors that a graph model takes for a block of nodes.
#pragma once

#include <ATen/core/Tensor.h>

#include <span>

#include "millrace/methods/gnn/graph.h"
#include "millrace/model/model.h"

namespace millrace {

// In the model's dtype: of the block's sources if the first layer aggregates, else of its targets.
at::Tensor block_features(const gnn::Graph& graph, const gnn::Block& block, const Model& model);

// Of the block's targets; gnn::kUnlabelled for those outside `split`, which ascends.
at::Tensor block_labels(const gnn::Graph& graph, const gnn::Block& block,
                        std::span<const gnn::Node> split);

// The model's loss on the nodes of `split`, given its outputs for the block's targets.
LossSums split_loss(const gnn::Graph& graph, const gnn::Block& block, const Model& model,
                    const Tensors& outputs, std::span<const gnn::Node> split);

// For the blocks of a NeighbourSampler: the features of the first one's sources, and the labels of
// the last one's targets.
Batch sampled_batch(const gnn::Graph& graph, const Model& model, const gnn::Blocks& blocks,
                    std::span<const gnn::Node> split);

// All nodes in the order of their numbers, without a target.
Batch whole_graph_batch(const gnn::Graph& graph, const Model& model);

// The node numbers that a user passed as the inputs of a prediction, as int64 on the host. Throws
// Error(kInvalidArgument) unless they are one tensor that lists nodes of the graph.
at::Tensor checked_nodes(int64_t num_nodes, const Tensors& inputs);

}  // namespace millrace
