#include "millrace/methods/gnn/torch/data/graph_dataset.h"

#include <ATen/ops/empty.h>
#include <fmt/format.h>

#include <algorithm>
#include <iterator>
#include <memory>
#include <string>
#include <utility>
#include <vector>

#include "millrace/data/streaming_preprocessor.h"
#include "millrace/methods/gnn/files.h"
#include "millrace/methods/gnn/torch/method_data.h"

namespace millrace {
namespace {

// The splits of a released graph.
struct KeptNodes {
  int64_t num_nodes = 0;
  std::vector<gnn::Node> train;
  std::vector<gnn::Node> validation;
  std::vector<gnn::Node> test;
};

KeptNodes kept_nodes(const gnn::Graph& graph, const std::function<bool(gnn::Node)>& keeps) {
  const auto kept_of = [&keeps](const std::vector<gnn::Node>& nodes) {
    std::vector<gnn::Node> kept;
    std::copy_if(nodes.begin(), nodes.end(), std::back_inserter(kept), keeps);
    kept.shrink_to_fit();
    return kept;
  };
  return {graph.num_nodes(), kept_of(graph.train), kept_of(graph.validation), kept_of(graph.test)};
}

// Reads the nodes to predict.
class NodeListReader final : public StreamingPreprocessor {
 public:
  NodeListReader(gnn::NodeIds ids, gnn::GraphEncoding encoding)
      : ids_(std::move(ids)), encoding_(std::move(encoding)) {}

  const gnn::NodeIds& ids() const { return ids_; }
  Value describe() const override { return describe_graph_encoding(encoding_); }

  InputSamples read(const std::string& file) const override { return read_nodes(file, {}); }

  // In one part, because each part would cost a pass over the whole graph.
  void read_parts(const std::string& file, const TextEncoding& encoding, int64_t /*part_samples*/,
                  const std::function<void(InputSamples)>& visit) const override {
    visit(read_nodes(file, encoding));
  }

 private:
  InputSamples read_nodes(const std::string& file, const TextEncoding& encoding) const {
    InputSamples samples;
    const std::vector<gnn::Node> nodes = gnn::read_node_list(file, encoding, ids_, samples.notes);
    samples.input = at::empty({std::ssize(nodes)}, at::kLong);
    std::ranges::copy(nodes, samples.input.data_ptr<int64_t>());
    samples.id_name = "node";
    for (const gnn::Node node : nodes) {
      samples.ids.push_back(ids_.id(node));
    }
    return samples;
  }

  gnn::NodeIds ids_;
  gnn::GraphEncoding encoding_;
};

class NodeDataset final : public Dataset {
 public:
  // `nodes` is one of the graph's sets.
  NodeDataset(std::shared_ptr<const gnn::Graph> graph, std::span<const gnn::Node> nodes,
              std::shared_ptr<const NodeListReader> reader)
      : reader_(std::move(reader)),
        graph_(std::move(graph)),
        nodes_(nodes),
        size_(std::ssize(nodes)),
        width_(graph_->features->width()),
        num_classes_(graph_->num_classes),
        class_names_(graph_->class_names),
        fingerprint_(graph_->fingerprint) {}

  void release(std::shared_ptr<const KeptNodes> kept) {
    kept_ = std::move(kept);
    nodes_ = {};
    graph_.reset();
  }
  const KeptNodes* kept() const { return kept_.get(); }

  int64_t size() const override { return size_; }
  TensorSpec input() const override { return {{width_}, at::kFloat}; }
  TensorSpec target() const override { return {{}, at::kLong}; }
  int64_t num_classes() const override { return num_classes_; }
  std::any method_data() const override { return static_cast<const gnn::Graph*>(graph_.get()); }
  const Preprocessor* preprocessor() const override { return reader_.get(); }
  std::string fingerprint() const override { return fingerprint_; }

  Batch get(const int64_t* indices, int64_t count, at::ScalarType dtype) const override {
    check_has_graph();
    Batch batch;
    batch.target = at::empty({count}, at::kLong);
    int64_t* target = batch.target.data_ptr<int64_t>();
    std::vector<gnn::Node> nodes;
    for (int64_t i = 0; i < count; ++i) {
      MILLRACE_CHECK(indices[i] >= 0 && indices[i] < size(), fmt::format("sample {}", indices[i]));
      nodes.push_back(nodes_[indices[i]]);
      target[i] = graph_->labels[nodes.back()];
    }
    const at::Tensor features = at::empty({count, width_}, at::kFloat);
    graph_->features->read(nodes, features.data_ptr<float>());
    batch.input = features.to(dtype);
    return batch;
  }

  std::string class_name(int64_t index) const override {
    const bool named = index >= 0 && index < std::ssize(class_names_);
    return named ? class_names_[index] : Dataset::class_name(index);
  }

  std::vector<int64_t> class_counts() const override {
    check_has_graph();
    std::vector<int64_t> counts(num_classes_, 0);
    for (const gnn::Node node : nodes_) {
      ++counts[graph_->labels[node]];
    }
    return counts;
  }

 private:
  void check_has_graph() const {
    if (graph_ == nullptr) {
      throw Error(ErrorCode::kInvalidArgument,
                  "a trainer has released this dataset's graph and keeps only its partitions; "
                  "load the dataset again");
    }
  }

  std::shared_ptr<const NodeListReader> reader_;  // shared by the two sets
  std::shared_ptr<const gnn::Graph> graph_;       // null once released
  std::shared_ptr<const KeptNodes> kept_;         // null until then
  std::span<const gnn::Node> nodes_;
  int64_t size_;
  int64_t width_;
  int64_t num_classes_;
  std::vector<std::string> class_names_;
  std::string fingerprint_;
};

}  // namespace

DataSplits graph_splits(gnn::LoadedGraph loaded) {
  const auto reader = std::make_shared<const NodeListReader>(
      loaded.ids.size() > 0 ? std::move(loaded.ids) : gnn::NodeIds(loaded.graph->num_nodes()),
      std::move(loaded.encoding));
  DataSplits splits;
  splits.train = std::make_unique<NodeDataset>(loaded.graph, loaded.graph->train, reader);
  if (!loaded.graph->test.empty()) {
    splits.test = std::make_unique<NodeDataset>(loaded.graph, loaded.graph->test, reader);
  }
  splits.notes = std::move(loaded.notes);
  return splits;
}

Value describe_graph_encoding(const gnn::GraphEncoding& encoding) {
  Value value = gnn::graph_encoding_to_value(encoding);
  value.set("needs_data", Value::of(true));
  return value;
}

NodeSplits node_splits(const Dataset& dataset) {
  if (const gnn::Graph* graph = gnn::graph_of(dataset)) {
    return {graph->num_nodes(), graph->train, graph->validation, graph->test};
  }
  const auto* released = dynamic_cast<const NodeDataset*>(&dataset);
  MILLRACE_CHECK(released != nullptr, "the dataset has no graph");
  const KeptNodes& kept = *released->kept();
  return {kept.num_nodes, kept.train, kept.validation, kept.test};
}

gnn::NodeIds node_ids(const Dataset& dataset) {
  const auto* reader = dynamic_cast<const NodeListReader*>(dataset.preprocessor());
  return reader != nullptr ? reader->ids() : gnn::NodeIds(node_splits(dataset).num_nodes);
}

void release_graph(DataSplits& data, const std::function<bool(gnn::Node)>& keeps) {
  auto* train = dynamic_cast<NodeDataset*>(data.train.get());
  if (train == nullptr || gnn::graph_of(*train) == nullptr) {
    return;
  }
  const auto kept = std::make_shared<const KeptNodes>(kept_nodes(*gnn::graph_of(*train), keeps));
  if (auto* test = dynamic_cast<NodeDataset*>(data.test.get())) {
    test->release(kept);
  }
  train->release(kept);
}

}  // namespace millrace
