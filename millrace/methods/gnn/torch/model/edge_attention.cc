#include "millrace/methods/gnn/torch/model/edge_attention.h"

#include <ATen/ops/empty.h>
#include <ATen/ops/zeros.h>

#include <algorithm>
#include <array>
#include <cmath>
#include <cstring>
#include <limits>
#include <numeric>
#include <vector>

#include "millrace/methods/gnn/torch/model/aggregation.h"
#include "millrace/model/internal/native.h"

namespace millrace::internal {
namespace {

constexpr double kAttentionSlope = 0.2;  // of the leaky ReLU

int64_t num_coefficients(const gnn::Block& block) {
  return block.neighbours.offsets.back() + block.num_targets();
}

// Calls visit(place among the coefficients, source), first for the self-loop.
template <typename Visit>
void visit_edges_of(const gnn::Block& block, int64_t target, const Visit& visit) {
  const gnn::Adjacency& edges = block.neighbours;
  visit(edges.offsets.back() + target, target);
  for (int64_t e = edges.offsets[target]; e < edges.offsets[target + 1]; ++e) {
    visit(e, edges.columns[e]);
  }
}

// One head's columns of the scores.
template <typename T>
struct HeadScores {
  T* first;
  int64_t heads;

  T& of_source(int64_t node) const { return first[2 * heads * node]; }
  T& of_target(int64_t node) const { return first[2 * heads * node + heads]; }
  T slope(int64_t target, int64_t source) const {
    return static_cast<T>(of_target(target) + of_source(source) > 0 ? 1 : kAttentionSlope);
  }
};

template <typename T>
void softmax_of_target(const gnn::Block& block, int64_t target, HeadScores<T> scores, T* out) {
  T top = -std::numeric_limits<T>::infinity();
  visit_edges_of(block, target, [&](int64_t e, int64_t source) {
    out[e] = (scores.of_target(target) + scores.of_source(source)) * scores.slope(target, source);
    top = std::max(top, out[e]);
  });
  const auto weight = static_cast<T>(sampling_weight(block, target));
  double sum = 0;
  visit_edges_of(block, target, [&](int64_t e, int64_t source) {
    out[e] = std::exp(out[e] - top) * (source == target ? 1 : weight);
    sum += out[e];
  });
  visit_edges_of(block, target,
                 [&](int64_t e, int64_t /*source*/) { out[e] = static_cast<T>(out[e] / sum); });
}

template <typename T>
void add_head_score_gradient(const gnn::Block& block, const AttentionPass& pass,
                             const at::Tensor& gradient, int64_t head, const at::Tensor& result) {
  const int64_t heads = pass.probabilities.size(0);
  const int64_t stride = gradient.size(1);
  const int64_t width = stride / heads;
  const T* values = pass.values.const_data_ptr<T>() + head * width;
  const T* rows = gradient.const_data_ptr<T>() + head * width;
  const T* probabilities = pass.probabilities.const_data_ptr<T>() + head * num_coefficients(block);
  const T* coefficients = pass.coefficients.const_data_ptr<T>() + head * num_coefficients(block);
  const HeadScores<T> scores{pass.scores.data_ptr<T>() + head, heads};
  const HeadScores<T> out{result.data_ptr<T>() + head, heads};
  std::vector<T> products(num_coefficients(block));  // a probability times its gradient
  for (int64_t target = 0; target < block.num_targets(); ++target) {
    const T* row = rows + target * stride;
    double sum = 0;
    visit_edges_of(block, target, [&](int64_t e, int64_t source) {
      products[e] =
          coefficients[e] * std::inner_product(row, row + width, values + source * stride, T{0});
      sum += products[e];
    });
    visit_edges_of(block, target, [&](int64_t e, int64_t source) {
      const T of_logit =
          static_cast<T>(products[e] - probabilities[e] * sum) * scores.slope(target, source);
      out.of_source(source) += of_logit;
      out.of_target(target) += of_logit;
    });
  }
}

// Of the kDrawsPerBlock heads from `first` on, as far as there are any.
template <typename T>
void drop_edges_of_heads(const gnn::Block& block, const at::Tensor& coefficients, int64_t first,
                         const RandomKey& key, DropoutRate rate) {
  const int64_t count = coefficients.size(1);
  const int64_t heads = std::min(DropoutRate::kDrawsPerBlock, coefficients.size(0) - first);
  T* out = coefficients.data_ptr<T>() + first * count;
  for (int64_t target = 0; target < block.num_targets(); ++target) {
    visit_edges_of(block, target, [&](int64_t e, int64_t source) {
      const std::array<uint32_t, 4> words =
          key.block(static_cast<uint64_t>(block.sources[target]) << 32 |
                    static_cast<uint64_t>(block.sources[source]));
      std::array<uint16_t, DropoutRate::kDrawsPerBlock> draws;
      std::memcpy(draws.data(), words.data(), sizeof(draws));
      for (int64_t k = 0; k < heads; ++k) {
        out[k * count + e] *= static_cast<T>(rate.scale * (draws[k] >= rate.bound));
      }
    });
  }
}

}  // namespace

at::Tensor edge_softmax(const gnn::Block& block, const at::Tensor& scores) {
  const int64_t heads = scores.size(1) / 2;
  at::Tensor result = at::empty({heads, num_coefficients(block)}, scores.options());
  with_float_type(scores.scalar_type(), [&](auto zero) {
    using T = decltype(zero);
    T* all_scores = scores.data_ptr<T>();
    T* out = result.data_ptr<T>();
    for (int64_t target = 0; target < block.num_targets(); ++target) {
      for (int64_t head = 0; head < heads; ++head) {
        softmax_of_target<T>(block, target, HeadScores<T>{all_scores + head, heads},
                             out + head * num_coefficients(block));
      }
    }
  });
  return result;
}

at::Tensor drop_edges(const gnn::Block& block, const at::Tensor& probabilities,
                      const RandomKey& key, DropoutRate rate) {
  if (rate.bound == 0) {
    return probabilities;
  }
  at::Tensor result = probabilities.clone();
  with_float_type(result.scalar_type(), [&](auto zero) {
    for (int64_t first = 0; first < result.size(0); first += DropoutRate::kDrawsPerBlock) {
      const auto group = static_cast<uint64_t>(first / DropoutRate::kDrawsPerBlock);
      drop_edges_of_heads<decltype(zero)>(block, result, first, key.with(group), rate);
    }
  });
  return result;
}

at::Tensor score_gradient(const gnn::Block& block, const AttentionPass& pass,
                          const at::Tensor& gradient) {
  at::Tensor result = at::zeros(pass.scores.sizes(), pass.scores.options());
  with_float_type(result.scalar_type(), [&](auto zero) {
    for (int64_t head = 0; head < pass.probabilities.size(0); ++head) {
      add_head_score_gradient<decltype(zero)>(block, pass, gradient, head, result);
    }
  });
  return result;
}

at::Tensor transposed_edge_order(const gnn::Block& block) {
  const std::vector<gnn::Node>& sources = block.neighbours.columns;
  at::Tensor order = at::empty({std::ssize(sources)}, at::kLong);
  int64_t* places = order.data_ptr<int64_t>();
  std::vector<int64_t> next = block.transposed.offsets;
  for (int64_t e = 0; e < std::ssize(sources); ++e) {
    places[next[sources[e]]++] = e;
  }
  return order;
}

}  // namespace millrace::internal
