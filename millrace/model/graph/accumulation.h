// The last pass before a weight-gradient graph is compiled.
#pragma once

#include "millrace/model/graph/graph.h"

namespace millrace {

// A graph without outputs that adds each gradient of `layer.weight_gradient` to its sum as soon as
// it is known. Matrix products and embedding gradients add into the sum directly, also through
// transposes and slices, so they need no temporary of the weight's size. Adds values to `layer`.
Graph accumulating_graph(LayerGraphs& layer);

}  // namespace millrace
