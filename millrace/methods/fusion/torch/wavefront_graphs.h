// Rewrites the LSTM layers of a graph, so that each starts before the previous one has finished.
//
// Source: Appleyard, Kocisky and Blunsom, "Optimizing Performance of Recurrent Neural Networks on
// GPUs", 2016, multiple layers. The backward pass and the dropout between layers are reconstructed.
#pragma once

#include <cstdint>
#include <string_view>

#include "millrace/model/ir/graph.h"

namespace millrace {

// Turns each LSTM into a stack of one layer (wavefront_operators.h). Bidirectional ones and those
// with a projection stay as they are.
void use_wavefront_operators(LayerGraphs& layer, std::string_view kind, int64_t steps);

// Joins two stacks if only dropout, or a product with another tensor, lies between them. Leaves
// unused nodes for prune_layer().
void join_wavefronts(LayerGraphs& layer);

}  // namespace millrace
