// Cross-entropy in a converted graph as one operator per direction. Private to `model`.
#pragma once

#include "millrace/model/graph/graph.h"

namespace millrace::internal {

// Replaces each log_softmax that only an unweighted, summed or averaged nll_loss reads, and their
// backward nodes. The forward pass then saves the logits, and the backward pass overwrites them
// with their gradient. For other tensors than float32 [rows, classes], libtorch's operators still
// run.
void fuse_cross_entropy(LayerGraphs& layer);

}  // namespace millrace::internal
