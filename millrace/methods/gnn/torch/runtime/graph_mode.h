// The data modes of graph networks: full graphs and sampled neighbourhoods. Both evaluate and
// predict exactly, and leave the embedding stores as they are.
#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <span>
#include <vector>

#include "millrace/comm/world.h"
#include "millrace/methods/gnn/graph_options.h"
#include "millrace/methods/gnn/layout.h"
#include "millrace/runtime/train/session/data_mode.h"

namespace millrace {

class GraphMode : public DataMode {
 public:
  // `data` outlives the mode. evaluate() takes its training or its test set.
  explicit GraphMode(const DataSplits& data) : data_(data) {}

  DataModeTraits traits() const override;
  std::unique_ptr<BatchSource> source_in_order(const Dataset& train,
                                               const SampleOrder& order) const override;
  std::optional<DatasetSums> evaluate(const Dataset& dataset,
                                      const std::function<bool()>& stop_requested) override;
  // Each batch's input is from checked_nodes(). It does not stop early.
  std::vector<Tensors> predict(BatchStream& inputs,
                               const std::function<bool()>& stop_requested) override;

  // Collective. A split lists labelled nodes, ascending; `nodes` are from checked_nodes().
  virtual std::vector<LossSums> evaluate_nodes(
      const std::vector<std::span<const gnn::Node>>& splits) = 0;
  virtual at::Tensor predict_nodes(const at::Tensor& nodes) = 0;

 private:
  const DataSplits& data_;
};

// Divides the graph if `division` is null. With one chunk, both are read only while the session is
// made; otherwise the graph outlives the session.
DataModeFactory full_graph_mode(const DataSplits& data, const gnn::Graph& graph,
                                const std::shared_ptr<const gnn::Division>& division);
// The graph outlives the session, unless several processes share a partitioned store.
DataModeFactory sampled_graph_mode(const DataSplits& data, const gnn::Graph& graph,
                                   const GraphConfig& options);

// Collective. Throws Error(kInvalidArgument) unless all processes give each node the same part.
void check_same_partitions(World& world, const std::vector<int32_t>& parts);

}  // namespace millrace
