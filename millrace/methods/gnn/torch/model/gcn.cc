// Kipf and Welling, "Semi-Supervised Classification with Graph Convolutional Networks", ICLR 2017,
// section 3.1. The defaults are the paper's for Cora. Unlike the paper's, the layers have a bias.
#include "millrace/methods/gnn/torch/model/node_model.h"
#include "millrace/model/builtin/size_limits.h"
#include "millrace/model/internal/tokens.h"

namespace millrace {

Model gcn(ModelRequest& request) {
  Reader& options = request.options;
  const int64_t layers = internal::depth_option(options, "layers", 2);
  const NodeLayerSpec hidden{.kind = NodeLayerKind::kGcn,
                             .out = internal::size_option(options, "width", 16),
                             .dropout = internal::dropout_option(options, 0.5)};
  return internal::stacked_node_model("gcn", request, layers, hidden);
}

}  // namespace millrace
