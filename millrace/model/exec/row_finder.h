// Finds the rows that a layer must compute, from the batch. Private to `model`.
//
// Their number decides the sizes of the layer's tensors, so the host finds them for a device too.
// It waits once per stage and pass if the batch is only on the device.
#pragma once

#include <string>

#include "millrace/model/exec/shared_graph.h"

namespace millrace::internal {

// Immutable.
class RowFinder {
 public:
  // `graph` is LayerVariant::row_finder, and `packed` that variant's layer.
  RowFinder(const Graph& graph, const LayerGraphs& packed, const std::string& name);

  // Returns the graph's results, on the host. `inputs` are those of the layer on all rows.
  Tensors find(const LayerContext& context, at::TensorList inputs) const;
  // Returns the inputs of the packed variant, or nothing if no row is dead.
  Tensors packed_inputs(const LayerContext& context, at::TensorList inputs) const;

 private:
  SharedGraph graph_;
  GraphValues inputs_;  // without the graph's results
  ValueSet reads_;
  std::size_t num_values_;
};

}  // namespace millrace::internal
