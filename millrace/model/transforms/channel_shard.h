// Splits the matrix products, convolutions and embeddings in a layer's graphs by output channels.
// Private to `model`.
//
// Each product's result is all-gathered and its input gradient all-reduced, so all other operators
// see whole tensors. Any other use of a sharded weight all-gathers it first.
#pragma once

#include <cstdint>
#include <map>

#include "millrace/model/exec/graph_layer.h"

namespace millrace::internal {

struct ChannelWeights {
  std::map<std::size_t, int64_t> dims{};  // of the output channels, by index of the parameter
  int64_t least_width = 1;                // among the products
  int64_t total_width = 0;
};

ChannelWeights find_channel_weights(const LayerDefinition& layer);

// `parts` is at most weights.least_width, and need not divide it.
LayerPtr channel_shard(LayerDefinition layer, const ChannelWeights& weights, int part, int parts);

}  // namespace millrace::internal
