// Hamilton, Ying and Leskovec, "Inductive Representation Learning on Large Graphs", NeurIPS 2017,
// algorithm 1, with the mean aggregator. Left out: the normalization of each layer's output.
#include "millrace/methods/gnn/torch/model/node_model.h"
#include "millrace/model/builtin/size_limits.h"
#include "millrace/model/internal/tokens.h"

namespace millrace {

Model graphsage(ModelRequest& request) {
  Reader& options = request.options;
  const int64_t layers = internal::depth_option(options, "layers", 3);
  const NodeLayerSpec hidden{.kind = NodeLayerKind::kSage,
                             .out = internal::size_option(options, "width", 128),
                             .dropout = internal::dropout_option(options, 0.5)};
  return internal::stacked_node_model("graphsage", request, layers, hidden);
}

}  // namespace millrace
