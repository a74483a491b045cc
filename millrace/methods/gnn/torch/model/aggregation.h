// Sums over the neighbours in a Block, on tensors. Private to `model`.
#pragma once

#include <ATen/core/Tensor.h>

#include <vector>

#include "millrace/methods/gnn/block.h"

namespace millrace::internal {

// Contiguous vectors in the dtype of the rows.
struct EdgeWeights {
  at::Tensor edges;      // one per column of the adjacency
  at::Tensor self = {};  // of the first rows' self-loops; undefined: none
};

// What the pass that aggregates also does with a row.
struct AggregationEpilogue {
  at::Tensor addend = {};  // a bias, or a matrix with at least the output's rows
  double addend_scale = 1;
  bool relu = false;
};

// Writes one row of `out` per row of the adjacency. Matrices may be ranges of columns.
void aggregate_rows(const gnn::Adjacency& adjacency, const EdgeWeights& weights,
                    const at::Tensor& input, const at::Tensor& out,
                    const AggregationEpilogue& epilogue = {});

// How many of the target's neighbours each one in the block stands for.
double sampling_weight(const gnn::Block& block, int64_t target);

// A matrix [targets, sources] whose elements follow from degrees. The block outlives it.
class Propagation {
 public:
  // The mean over the neighbours; zero without any.
  static Propagation mean(const gnn::Block& block);
  // scale D^-1/2 (A + I) D^-1/2, where D counts the self-loop.
  static Propagation symmetric(const gnn::Block& block, double scale = 1);

  at::Tensor apply(const at::Tensor& of_sources, const AggregationEpilogue& epilogue = {}) const;
  at::Tensor apply_transposed(const at::Tensor& of_targets) const;

 private:
  explicit Propagation(const gnn::Block& block) : block_(&block) {}

  const gnn::Block* block_;
  // An edge's weight is the product of its two ends' factors. An empty list stands for ones.
  std::vector<double> target_factors_;
  std::vector<double> source_factors_;
  std::vector<double> self_weights_;  // per target; empty: no self-loops
};

}  // namespace millrace::internal
