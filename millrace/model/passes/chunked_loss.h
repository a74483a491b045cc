// A vocabulary projection and its cross-entropy, computed for a chunk of rows at a time, so that
// the logits never exist as a whole. Private to `model`.
//
// The forward pass also computes the projection's gradients while it has a chunk's logits, and the
// backward pass only scales them. No product is repeated. The input gradient therefore comes from
// the forward pass's weights; see LayerContext::backward_follows.
#pragma once

#include <functional>
#include <optional>

#include "millrace/model/ir/graph.h"
#include "millrace/model/layer.h"

namespace millrace::internal {

struct ChunkedLoss {
  LayerGraphs graphs;
  // Whether a forward pass should use these graphs: it is in float32, and they save enough memory.
  // `values` holds its inputs and weights.
  std::function<bool(const Tensors& values)> applies;
};

// For a converted layer after fuse_cross_entropy(). Nothing unless a summed loss is the only reader
// of a product, and only that product's backward reads the gradient of the logits.
std::optional<ChunkedLoss> with_chunked_loss(const LayerGraphs& layer);

}  // namespace millrace::internal
