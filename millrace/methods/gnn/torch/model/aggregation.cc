#include "millrace/methods/gnn/torch/model/aggregation.h"

#include <ATen/ops/empty.h>

#include <algorithm>
#include <cmath>
#include <iterator>

#include "millrace/base/heap.h"
#include "millrace/model/internal/native.h"
#include "millrace/model/kernels/aggregation.h"
#include "millrace/model/ops/cpu/matmul.h"

namespace millrace::internal {
namespace {

void run_aggregation(const kernels::Aggregation<float>& call) { kernels::aggregate(call); }
void run_aggregation(const kernels::Aggregation<double>& call) { kernels::aggregate_float64(call); }

EdgeWeights weights_from_factors(const gnn::Adjacency& adjacency,
                                 const std::vector<double>& of_rows,
                                 const std::vector<double>& of_columns,
                                 const std::vector<double>& self, at::ScalarType dtype) {
  EdgeWeights weights{at::empty({std::ssize(adjacency.columns)}, dtype),
                      at::empty({std::ssize(self)}, dtype)};
  with_float_type(dtype, [&](auto zero) {
    using T = decltype(zero);
    T* edges = weights.edges.data_ptr<T>();
    prefer_huge_pages(edges, weights.edges.nbytes());
    for (int64_t r = 0; r < adjacency.num_rows(); ++r) {
      const double of_row = of_rows.empty() ? 1.0 : of_rows[r];
      for (int64_t e = adjacency.offsets[r]; e < adjacency.offsets[r + 1]; ++e) {
        const double of_column = of_columns.empty() ? 1.0 : of_columns[adjacency.columns[e]];
        edges[e] = static_cast<T>(of_row * of_column);
      }
    }
    std::copy(self.begin(), self.end(), weights.self.data_ptr<T>());
  });
  return weights;
}

}  // namespace

void aggregate_rows(const gnn::Adjacency& adjacency, const EdgeWeights& weights,
                    const at::Tensor& input, const at::Tensor& out,
                    const AggregationEpilogue& epilogue) {
  MILLRACE_CHECK(out.size(0) == adjacency.num_rows() && out.size(1) == input.size(1) &&
                 weights.edges.numel() == std::ssize(adjacency.columns));
  with_float_type(input.scalar_type(), [&](auto zero) {
    using T = decltype(zero);
    kernels::Aggregation<T> call;
    call.rows = out.size(0);
    call.width = out.size(1);
    call.offsets = adjacency.offsets.data();
    call.columns = adjacency.columns.data();
    call.weights = weights.edges.const_data_ptr<T>();
    if (weights.self.defined()) {
      call.self_weights = weights.self.const_data_ptr<T>();
      call.self_rows = weights.self.numel();
    }
    call.input = input.const_data_ptr<T>();
    call.input_stride = input.stride(0);
    if (epilogue.addend.defined()) {
      call.addend = epilogue.addend.const_data_ptr<T>();
      call.addend_stride = epilogue.addend.dim() == 2 ? epilogue.addend.stride(0) : 0;
      call.addend_scale = static_cast<T>(epilogue.addend_scale);
    }
    call.relu = epilogue.relu;
    call.out = out.data_ptr<T>();
    call.out_stride = out.stride(0);
    run_aggregation(call);
  });
}

double sampling_weight(const gnn::Block& block, int64_t target) {
  const int64_t present = block.neighbours.degree(target);
  return present == 0 ? 1 : block.degrees[target] / static_cast<double>(present);
}

Propagation Propagation::mean(const gnn::Block& block) {
  Propagation result(block);
  result.target_factors_.reserve(block.num_targets());
  for (int64_t t = 0; t < block.num_targets(); ++t) {
    result.target_factors_.push_back(
        1 / static_cast<double>(std::max<int64_t>(1, block.neighbours.degree(t))));
  }
  return result;
}

Propagation Propagation::symmetric(const gnn::Block& block, double scale) {
  Propagation result(block);
  for (const gnn::Node degree : block.degrees) {
    result.source_factors_.push_back(1 / std::sqrt(degree + 1.0));
  }
  for (int64_t t = 0; t < block.num_targets(); ++t) {
    result.target_factors_.push_back(scale * result.source_factors_[t] * sampling_weight(block, t));
    result.self_weights_.push_back(scale / (block.degrees[t] + 1.0));
  }
  return result;
}

at::Tensor Propagation::apply(const at::Tensor& of_sources,
                              const AggregationEpilogue& epilogue) const {
  MILLRACE_CHECK(of_sources.size(0) == block_->num_sources() && of_sources.is_contiguous());
  const EdgeWeights weights =
      weights_from_factors(block_->neighbours, target_factors_, source_factors_, self_weights_,
                           of_sources.scalar_type());
  at::Tensor out = new_matrix(block_->num_targets(), of_sources.size(1), of_sources);
  aggregate_rows(block_->neighbours, weights, of_sources, out, epilogue);
  return out;
}

at::Tensor Propagation::apply_transposed(const at::Tensor& of_targets) const {
  MILLRACE_CHECK(of_targets.size(0) == block_->num_targets() && of_targets.is_contiguous());
  const EdgeWeights weights =
      weights_from_factors(block_->transposed, source_factors_, target_factors_, self_weights_,
                           of_targets.scalar_type());
  at::Tensor out = new_matrix(block_->num_sources(), of_targets.size(1), of_targets);
  aggregate_rows(block_->transposed, weights, of_targets, out);
  return out;
}

}  // namespace millrace::internal
