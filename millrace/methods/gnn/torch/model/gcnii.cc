// Chen et al., "Simple and Deep Graph Convolutional Networks", ICML 2020, section 4. The defaults
// are the paper's for Cora. Each layer passes the projected features on beside its output, so the
// model is a chain.
#include <fmt/format.h>

#include <cmath>

#include "millrace/methods/gnn/torch/model/node_model.h"
#include "millrace/model/builtin/size_limits.h"
#include "millrace/model/internal/tokens.h"

namespace millrace {

Model gcnii(ModelRequest& request) {
  Reader& options = request.options;
  const auto layers = static_cast<int>(internal::depth_option(options, "layers", 64));
  const int64_t width = internal::size_option(options, "width", 64);
  const double p = internal::dropout_option(options, 0.6);
  const double alpha = options.quantity("alpha", 0.1);
  const double lambda = options.quantity("lambda", 0.5);
  if (alpha > 1) {
    throw options.error("alpha", fmt::format("expected a share from 0 to 1, found {}", alpha));
  }

  Model model = internal::node_model("gcnii", request);
  model.append(node_layer(
      "projection",
      {.in = request.input.sample_elements(), .out = width, .dropout = p, .activates = true}));
  for (int hop = 0; hop < layers; ++hop) {
    model.append(node_layer(fmt::format("conv{}", hop + 1), {.kind = NodeLayerKind::kGcnii,
                                                             .in = width,
                                                             .out = width,
                                                             .hop = hop,
                                                             .dropout = p,
                                                             .activates = true,
                                                             .alpha = alpha,
                                                             .beta = std::log1p(lambda / (hop + 1)),
                                                             .passes_h0 = hop + 1 < layers}));
  }
  model.append(node_layer(
      "classifier", {.in = width, .out = request.num_classes, .hop = layers - 1, .dropout = p}));
  internal::check_parameter_count(model, options);
  return model;
}

}  // namespace millrace
