// The implementations behind node_layer(). Private to `model`.
#pragma once

#include <cmath>
#include <string>

#include "millrace/methods/gnn/torch/model/gnn_layers.h"

namespace millrace::internal {

LayerPtr node_linear_layer(std::string name, const NodeLayerSpec& spec);
LayerPtr graph_convolution_layer(std::string name, const NodeLayerSpec& spec);  // kGcn and kSage
LayerPtr graph_attention_layer(std::string name, const NodeLayerSpec& spec);
LayerPtr gcnii_layer(std::string name, const NodeLayerSpec& spec);

// Of the uniform initialization of Glorot and Bengio, AISTATS 2010.
inline double glorot_bound(int64_t in, int64_t out) {
  return std::sqrt(6 / static_cast<double>(in + out));
}
// Of PyTorch's linear layer.
inline double fan_in_bound(int64_t in) { return 1 / std::sqrt(static_cast<double>(in)); }

}  // namespace millrace::internal
