#include "millrace/methods/gnn/torch/data/graph_batch.h"

#include <ATen/ops/empty.h>
#include <fmt/format.h>

#include <algorithm>
#include <cstddef>
#include <vector>

#include "millrace/base/error.h"
#include "millrace/methods/gnn/layout.h"
#include "millrace/methods/gnn/torch/method_data.h"
#include "millrace/model/loss_kernels.h"

namespace millrace {
namespace {

at::Tensor node_features(const gnn::Graph& graph, std::span<const gnn::Node> nodes,
                         const Model& model) {
  const at::Tensor features = at::empty({std::ssize(nodes), graph.features->width()}, at::kFloat);
  graph.features->read(nodes, features.data_ptr<float>());
  return features.to(model.dtype());
}

}  // namespace

at::Tensor block_features(const gnn::Graph& graph, const gnn::Block& block, const Model& model) {
  const int64_t rows = model.layers.front()->hop() >= 0 ? block.num_sources() : block.num_targets();
  return node_features(graph, std::span(block.sources).first(static_cast<std::size_t>(rows)),
                       model);
}

at::Tensor block_labels(const gnn::Graph& graph, const gnn::Block& block,
                        std::span<const gnn::Node> split) {
  at::Tensor labels = at::empty({block.num_targets()}, at::kLong);
  auto* label = labels.data_ptr<int64_t>();
  for (int64_t row = 0; row < block.num_targets(); ++row) {
    const gnn::Node node = block.sources[static_cast<std::size_t>(row)];
    label[row] = std::ranges::binary_search(split, node)
                     ? graph.labels[static_cast<std::size_t>(node)]
                     : gnn::kUnlabelled;
  }
  return labels;
}

LossSums split_loss(const gnn::Graph& graph, const gnn::Block& block, const Model& model,
                    const Tensors& outputs, std::span<const gnn::Node> split) {
  return loss_for(*model.loss, model.kernels)
      .evaluate_all(outputs, block_labels(graph, block, split), nullptr);
}

Batch sampled_batch(const gnn::Graph& graph, const Model& model, const gnn::Blocks& blocks,
                    std::span<const gnn::Node> split) {
  return {.input = node_features(graph, blocks.front()->sources, model),
          .target = block_labels(graph, *blocks.back(), split),
          .method_data = blocks};
}

Batch whole_graph_batch(const gnn::Graph& graph, const Model& model) {
  const gnn::Division undivided{
      .part = std::vector<int32_t>(static_cast<std::size_t>(graph.num_nodes()))};
  Batch batch;
  batch.method_data =
      gnn::Blocks{gnn::partition_of(graph.neighbours, undivided, 0).chunks.front().block};
  batch.input = block_features(graph, *gnn::blocks_of(batch).front(), model);
  return batch;
}

at::Tensor checked_nodes(int64_t num_nodes, const Tensors& inputs) {
  const bool is_list = inputs.size() == 1 && inputs.front().defined() &&
                       inputs.front().dim() == 1 && inputs.front().numel() > 0 &&
                       at::isIntegralType(inputs.front().scalar_type(), /*includeBool=*/false);
  if (!is_list) {
    throw Error(ErrorCode::kInvalidArgument,
                "a graph model predicts for nodes of its graph; pass their numbers as one integer "
                "tensor of one dimension");
  }
  at::Tensor nodes = inputs.front().to(at::kCPU, at::kLong).contiguous();
  for (const int64_t node :
       std::span(nodes.const_data_ptr<int64_t>(), static_cast<std::size_t>(nodes.numel()))) {
    if (node < 0 || node >= num_nodes) {
      throw Error(ErrorCode::kInvalidArgument,
                  fmt::format("expected node numbers from 0 to {}, found {}", num_nodes - 1, node));
    }
  }
  return nodes;
}

}  // namespace millrace
