// What the builtin models for node classification share. Private to `model`.
#pragma once

#include <string>

#include "millrace/methods/gnn/torch/model/gnn_layers.h"
#include "millrace/model/model.h"

namespace millrace::internal {

// Input, target and loss, without layers. Throws Error(kInvalidArgument) unless the input is a
// vector of features.
Model node_model(const std::string& name, const ModelRequest& request);

// A model of the layers conv1, conv2, ..., each like `hidden`. The last makes
// the classes, with one head and no activation.
Model stacked_node_model(const std::string& name, const ModelRequest& request, int64_t layers,
                         const NodeLayerSpec& hidden);

}  // namespace millrace::internal
