// The last pass before a weight-gradient graph is compiled.
#pragma once

#include <vector>

#include "millrace/model/ir/graph.h"

namespace millrace {

// A graph without outputs that adds each gradient of `layer.weight_gradient` to its sum as soon as
// it is known. Matrix products, embedding gradients and millrace::scale(tensor, factor) add into
// the sum directly, also through transposes and slices, so they need no temporary of the weight's
// size. So do convolutions that run on Millrace's kernels. Adds values to `layer`.
Graph accumulating_graph(LayerGraphs& layer);

// Both halves of the backward pass, reordered so that sums are complete early. Returns one graph
// for each of `sums`, with only what that sum still needs, and then the rest, which has the outputs
// of `input_gradient`.
std::vector<Graph> interleaved_backward(const Graph& input_gradient, const Graph& accumulating,
                                        const GraphValues& sums);

}  // namespace millrace
