#include "millrace/methods/gnn/torch/model/node_model.h"

#include <fmt/format.h>

#include "millrace/model/builtin/size_limits.h"

namespace millrace::internal {

Model node_model(const std::string& name, const ModelRequest& request) {
  if (!at::isFloatingType(request.input.dtype) || request.input.sample_shape.size() != 1) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("the model \"{}\" expects the nodes of a graph, float32 [features], "
                            "found {}; use a graph dataset such as \"graph\"",
                            name, to_string(request.input)))
        .at_key("data");
  }
  Model model;
  model.name = name;
  model.input = request.input;
  model.target = {{}, at::kLong};
  model.loss = node_cross_entropy();
  return model;
}

Model stacked_node_model(const std::string& name, const ModelRequest& request, int64_t layers,
                         const NodeLayerSpec& hidden) {
  Model model = node_model(name, request);
  for (int hop = 0; hop < layers; ++hop) {
    NodeLayerSpec spec = hidden;
    spec.hop = hop;
    spec.in = hop == 0 ? request.input.sample_elements() : hidden.out;
    spec.activates = hop + 1 < layers;
    if (hop + 1 == layers) {
      spec.out = request.num_classes;
      spec.heads = 1;
    }
    model.append(node_layer(fmt::format("conv{}", hop + 1), spec));
  }
  check_parameter_count(model, request.options);
  return model;
}

}  // namespace millrace::internal
