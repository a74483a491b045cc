// What graph networks keep in the `method_data` of batches, layer contexts and data sets.
#pragma once

#include <any>

#include "millrace/data/dataset.h"
#include "millrace/methods/gnn/graph.h"

namespace millrace::gnn {

// Of a Batch or a LayerContext. A batch with blocks has an input row per node, and a target per
// target of the last block.
inline const Blocks& blocks_of(const auto& batch) {
  static const Blocks none;
  const Blocks* blocks = std::any_cast<Blocks>(&batch.method_data);
  return blocks == nullptr ? none : *blocks;
}

// The graph whose nodes are the samples, shared by the training and the test set; else null.
inline const Graph* graph_of(const Dataset& dataset) {
  const std::any data = dataset.method_data();
  const auto* graph = std::any_cast<const Graph*>(&data);
  return graph == nullptr ? nullptr : *graph;
}

}  // namespace millrace::gnn
