// A converted layer's backward pass in fewer operator calls. Private to `model`.
#pragma once

#include "millrace/model/ir/graph.h"

namespace millrace::internal {

// An accumulating_graph() whose separate additions are one multi-tensor addition at its end. Adds
// values to `layer`.
Graph with_joined_additions(Graph accumulating, LayerGraphs& layer);

// Both halves as one graph, in which one operator computes all gradients of a convolution.
// `weight_gradient` comes from with_joined_additions().
Graph joined_backward(Graph input_gradient, const Graph& weight_gradient);

}  // namespace millrace::internal
