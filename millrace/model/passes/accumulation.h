// The order in which a backward pass completes its gradient sums.
#pragma once

#include <vector>

#include "millrace/model/ir/graph.h"

namespace millrace::internal {

// Reorders both halves of the backward pass so that sums are complete early. Returns one graph for
// each of `sums`, with only what that sum still needs, and then the rest, which has the outputs of
// `input_gradient`. `accumulating` is a weight-gradient graph after accumulate_gradients.
std::vector<Graph> interleaved_backward(const Graph& input_gradient, const Graph& accumulating,
                                        const GraphValues& sums);

}  // namespace millrace::internal
