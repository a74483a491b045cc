// The attention coefficients of a GAT layer, and their gradient. Private to `model`.
//
// `scores` [sources, 2 heads] holds what a node adds to a logit as a source, then as a target.
// Coefficients are [heads, edges + targets]: those of Block::neighbours, then the self-loops.
#pragma once

#include <ATen/core/Tensor.h>

#include "millrace/base/random.h"
#include "millrace/methods/gnn/block.h"
#include "millrace/methods/gnn/torch/model/row_passes.h"

namespace millrace::internal {

// The softmax over each target's edges. Under sampling its numerator and denominator are unbiased.
at::Tensor edge_softmax(const gnn::Block& block, const at::Tensor& scores);

// After dropout; `probabilities` itself if the rate is zero.
at::Tensor drop_edges(const gnn::Block& block, const at::Tensor& probabilities,
                      const RandomKey& key, DropoutRate rate);

struct AttentionPass {
  at::Tensor values;  // [sources, heads x width]: the rows that were aggregated
  at::Tensor scores;
  at::Tensor probabilities;
  at::Tensor coefficients;  // after dropout
};

// Of the scores, given the gradient of the aggregated rows. All tensors are contiguous.
at::Tensor score_gradient(const gnn::Block& block, const AttentionPass& pass,
                          const at::Tensor& gradient);

// For each edge of Block::transposed, its place among those of Block::neighbours; int64.
at::Tensor transposed_edge_order(const gnn::Block& block);

}  // namespace millrace::internal
