// Velickovic et al., "Graph Attention Networks", ICLR 2018, section 2.1. The defaults are the
// paper's for Cora. `width` is that of one head.
#include "millrace/methods/gnn/torch/model/node_model.h"
#include "millrace/model/builtin/size_limits.h"
#include "millrace/model/internal/tokens.h"

namespace millrace {

Model gat(ModelRequest& request) {
  constexpr int64_t kHeadLimit = 64;  // so that a layer's sizes cannot overflow
  Reader& options = request.options;
  const int64_t layers = internal::depth_option(options, "layers", 2);
  const int64_t heads = bounded_count(options, "heads", 1, kHeadLimit, 8);
  const NodeLayerSpec hidden{.kind = NodeLayerKind::kGat,
                             .out = heads * internal::size_option(options, "width", 8),
                             .dropout = internal::dropout_option(options, 0.6),
                             .heads = heads};
  return internal::stacked_node_model("gat", request, layers, hidden);
}

}  // namespace millrace
