#include "millrace/data/graph_dataset.h"

#include <ATen/ops/empty.h>
#include <fmt/format.h>

#include <span>
#include <utility>

namespace millrace {
namespace {

class NodeDataset final : public Dataset {
 public:
  // `nodes` is one of the graph's sets.
  NodeDataset(std::shared_ptr<const gnn::Graph> graph, std::span<const gnn::Node> nodes)
      : graph_(std::move(graph)), nodes_(nodes) {}

  int64_t size() const override { return std::ssize(nodes_); }
  TensorSpec input() const override { return {{graph_->features->width()}, at::kFloat}; }
  TensorSpec target() const override { return {{}, at::kLong}; }
  int64_t num_classes() const override { return graph_->num_classes; }
  const gnn::Graph* graph() const override { return graph_.get(); }
  std::string fingerprint() const override { return graph_->fingerprint; }

  Batch get(const int64_t* indices, int64_t count, at::ScalarType dtype) const override {
    Batch batch;
    batch.target = at::empty({count}, at::kLong);
    int64_t* target = batch.target.data_ptr<int64_t>();
    std::vector<gnn::Node> nodes;
    for (int64_t i = 0; i < count; ++i) {
      MILLRACE_CHECK(indices[i] >= 0 && indices[i] < size(), fmt::format("sample {}", indices[i]));
      nodes.push_back(nodes_[indices[i]]);
      target[i] = graph_->labels[nodes.back()];
    }
    const at::Tensor features = at::empty({count, graph_->features->width()}, at::kFloat);
    graph_->features->read(nodes, features.data_ptr<float>());
    batch.input = features.to(dtype);
    return batch;
  }

  std::string class_name(int64_t index) const override {
    const bool named = index >= 0 && index < std::ssize(graph_->class_names);
    return named ? graph_->class_names[index] : Dataset::class_name(index);
  }

  std::vector<int64_t> class_counts() const override {
    std::vector<int64_t> counts(graph_->num_classes, 0);
    for (const gnn::Node node : nodes_) {
      ++counts[graph_->labels[node]];
    }
    return counts;
  }

 private:
  std::shared_ptr<const gnn::Graph> graph_;
  std::span<const gnn::Node> nodes_;
};

}  // namespace

DataSplits graph_splits(gnn::LoadedGraph loaded) {
  DataSplits splits;
  splits.train = std::make_unique<NodeDataset>(loaded.graph, loaded.graph->train);
  if (!loaded.graph->test.empty()) {
    splits.test = std::make_unique<NodeDataset>(loaded.graph, loaded.graph->test);
  }
  splits.notes = std::move(loaded.notes);
  return splits;
}

}  // namespace millrace
