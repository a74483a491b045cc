// Cross-entropy in a converted graph as one operator per direction. Private to `model`.
#pragma once

#include <ATen/core/Tensor.h>

#include <optional>

#include "millrace/kernels/cross_entropy.h"
#include "millrace/model/ir/graph.h"

namespace millrace::internal {

// Replaces each log_softmax that only an unweighted, summed or averaged nll_loss reads, and their
// backward nodes. The forward pass then saves the logits, and the backward pass overwrites them
// with their gradient. For other tensors than float32 [rows, classes], libtorch's operators still
// run.
void fuse_cross_entropy(LayerGraphs& layer);

// Of contiguous float32 logits and their int64 targets. Nothing if the row's target is ignored.
std::optional<kernels::LogitRow> logit_row(const at::Tensor& logits, const at::Tensor& target,
                                           int64_t index, int64_t ignore_index);

}  // namespace millrace::internal
