#include "millrace/kernels/attention.h"

#include <cmath>

#include "millrace/kernels/simd/math.h"
#include "millrace/kernels/simd/tile.h"

namespace millrace::kernels::MILLRACE_TARGET {
namespace {

constexpr int64_t kQueryBlock = 4 * kTileRows;
constexpr float kMasked = -__builtin_inff();

// Some queries of one head.
struct QueryBlock {
  int64_t sample;
  int64_t head;
  int64_t first;
  int64_t count;
  int64_t keys;  // that any of them attends to
};

template <typename Float>
MatrixView rows_of(const Heads<Float>& tensor, const QueryBlock& block) {
  return {tensor.row(block.sample, block.head, block.first), tensor.row_stride};
}

ProductOutput output_rows_of(const Heads<float>& tensor, const QueryBlock& block) {
  return {tensor.row(block.sample, block.head, block.first), tensor.row_stride};
}

// Calls `start(sample, key head)`, and then `visit(block)` for the queries that read that key head.
template <typename Start, typename Visit>
void for_query_blocks(const Attention& a, const Start& start, const Visit& visit) {
  const int64_t group = a.heads / a.key_heads;
  for (int64_t n = 0; n < a.batch; ++n) {
    for (int64_t h = 0; h < a.heads; ++h) {
      if (h % group == 0) {
        start(n, h / group);
      }
      for (int64_t first = 0; first < a.queries; first += kQueryBlock) {
        const int64_t count = std::min(kQueryBlock, a.queries - first);
        visit(QueryBlock{n, h, first, count, a.causal ? std::min(a.keys, first + count) : a.keys});
      }
    }
  }
}

class PackedHead {
 public:
  PackedHead(int64_t depth, int64_t columns)
      : depth_(depth), columns_(columns), memory_(depth * round_up(columns, kPanelColumns)) {}

  void pack(const MatrixView& matrix) { pack(matrix, depth_); }
  void pack(const MatrixView& matrix, int64_t depth) {
    panels_ = pack_panels(matrix, depth, columns_, memory_.data());
  }
  const Panels& panels() const { return panels_; }

 private:
  int64_t depth_;
  int64_t columns_;
  Scratch memory_;
  Panels panels_{};
};

// A [queries of a block, keys] matrix.
class Scores {
 public:
  explicit Scores(const Attention& attention)
      : a_(attention),
        stride_((divide_up(a_.keys, kLineFloats) | 1) * kLineFloats),
        memory_(kQueryBlock * stride_) {}

  float* row(int64_t i) const { return memory_.data() + i * stride_; }
  MatrixView matrix() const { return {row(0), stride_}; }

  void multiply(const QueryBlock& block, const MatrixView& left, const PackedHead& right) const {
    multiply_block({block.count, round_up(block.keys, kLanes), a_.width}, left, right.panels(),
                   {row(0), stride_});
  }

  // Calls `visit(j, scores)` for each vector of a row, scaled and masked.
  template <typename Visit>
  void for_masked(const QueryBlock& block, int64_t i, const Visit& visit) const {
    const float* products = row(i);
    const float* mask =
        a_.mask.data == nullptr ? nullptr : a_.mask.row(block.sample, block.head, block.first + i);
    const int64_t visible = a_.causal ? std::min(a_.keys, block.first + i + 1) : a_.keys;
    const float scale = a_.scale;
    for (int64_t j = 0; j < block.keys; j += kLanes) {
      Vector scores = load(products + j) * scale;
      if (mask != nullptr) {
        scores += load(mask + j, block.keys - j);
      }
      if (j + kLanes > visible) {
        scores = lane_numbers() < static_cast<int32_t>(visible - j) ? scores : broadcast(kMasked);
      }
      visit(j, scores);
    }
  }

 private:
  const Attention& a_;
  int64_t stride_;
  Scratch memory_;
};

// Turns a row of products into probabilities, and returns their log-sum-exp.
float softmax_row(const Scores& scores, const QueryBlock& block, int64_t i) {
  float* row = scores.row(i);
  Vector maxima = broadcast(kMasked);
  scores.for_masked(block, i, [&](int64_t j, Vector masked) {
    store(row + j, masked);
    maxima = maximum(masked, maxima);
  });
  const float largest = maximum_of_lanes(maxima);
  const float shift = largest == kMasked ? 0 : largest;
  Vector sums{};
  for (int64_t j = 0; j < block.keys; j += kLanes) {
    const Vector weights = exp(load(row + j) - shift);
    store(row + j, weights);
    sums += weights;
  }
  const float sum = sum_of_lanes(sums);
  const float inverse = sum == 0 ? 0 : 1 / sum;
  for (int64_t j = 0; j < block.keys; j += kLanes) {
    store(row + j, load(row + j) * inverse);
  }
  return sum == 0 ? 0 : shift + std::log(sum);
}

float dot_product(const float* a, const float* b, int64_t count) {
  Vector sums{};
  for (int64_t j = 0; j < count; j += kLanes) {
    sums += load(a + j, count - j) * load(b + j, count - j);
  }
  return sum_of_lanes(sums);
}

int64_t log_sum_index(const Attention& a, const QueryBlock& block) {
  return (block.sample * a.heads + block.head) * a.queries + block.first;
}

}  // namespace

void attention_forward(const Attention& attention, const Heads<float>& output, float* log_sums) {
  const Attention& a = attention;
  PackedHead transposed_keys(a.width, a.keys);
  PackedHead values(a.keys, a.width);
  const Scores scores(a);
  const auto start = [&](int64_t n, int64_t h) {
    transposed_keys.pack({a.key.row(n, h, 0), 1, a.key.row_stride});
    values.pack({a.value.row(n, h, 0), a.value.row_stride});
  };
  for_query_blocks(a, start, [&](const QueryBlock& block) {
    scores.multiply(block, rows_of(a.query, block), transposed_keys);
    for (int64_t i = 0; i < block.count; ++i) {
      log_sums[log_sum_index(a, block) + i] = softmax_row(scores, block, i);
    }
    multiply_block({block.count, a.width, block.keys}, scores.matrix(), values.panels(),
                   output_rows_of(output, block));
  });
}

void attention_backward(const Attention& attention, const Heads<const float>& output,
                        const float* log_sums, const AttentionGradients& gradients) {
  const Attention& a = attention;
  PackedHead transposed_keys(a.width, a.keys);
  PackedHead transposed_values(a.width, a.keys);
  PackedHead keys(a.keys, a.width);
  PackedHead rows(kQueryBlock, a.width);
  const Scores probabilities(a);
  const Scores score_gradients(a);
  const auto start = [&](int64_t n, int64_t h) {
    transposed_keys.pack({a.key.row(n, h, 0), 1, a.key.row_stride});
    transposed_values.pack({a.value.row(n, h, 0), 1, a.value.row_stride});
    keys.pack({a.key.row(n, h, 0), a.key.row_stride});
  };
  const auto add_product = [&](const QueryBlock& block, const Scores& left, const MatrixView& right,
                               const Heads<float>& sum) {
    rows.pack(right, block.count);
    const ProductOutput to{sum.row(block.sample, block.head / (a.heads / a.key_heads), 0),
                           sum.row_stride};
    multiply_block({block.keys, a.width, block.count}, left.matrix().transposed(), rows.panels(),
                   to.accumulating());
  };
  for_query_blocks(a, start, [&](const QueryBlock& block) {
    const MatrixView output_gradient = rows_of(gradients.output, block);
    probabilities.multiply(block, rows_of(a.query, block), transposed_keys);
    score_gradients.multiply(block, output_gradient, transposed_values);
    for (int64_t i = 0; i < block.count; ++i) {
      const float log_sum = log_sums[log_sum_index(a, block) + i];
      const float mean = dot_product(output_gradient.from(i, 0).data,
                                     rows_of(output, block).from(i, 0).data, a.width);
      float* probability = probabilities.row(i);
      float* gradient = score_gradients.row(i);
      probabilities.for_masked(block, i, [&, scale = a.scale](int64_t j, Vector masked) {
        const Vector p = exp(masked - log_sum);
        store(probability + j, p);
        store(gradient + j, p * (load(gradient + j) - mean) * scale);
      });
    }
    multiply_block({block.count, a.width, block.keys}, score_gradients.matrix(), keys.panels(),
                   output_rows_of(gradients.query, block));
    add_product(block, probabilities, output_gradient, gradients.value);
    add_product(block, score_gradients, rows_of(a.query, block), gradients.key);
  });
}

}  // namespace millrace::kernels::MILLRACE_TARGET
