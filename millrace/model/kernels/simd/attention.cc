#include "millrace/model/kernels/attention.h"

#include <array>
#include <cmath>

#include "millrace/model/kernels/simd/attention_masks.h"
#include "millrace/model/kernels/simd/math.h"
#include "millrace/model/kernels/simd/tile.h"

namespace millrace::kernels::MILLRACE_TARGET {
namespace {

constexpr int64_t kKeyChunk = 256;  // whose operands fit the L2 cache
// From here on, a log-sum-exp is too coarse to give probabilities that add up to 1.
constexpr float kCoarseLogSum = 256;

using QueryValues = std::array<float, kMaxQueryBlock>;

template <typename Visit>
void for_key_chunks(const ScoreBlock& block, int64_t chunk, const Visit& visit) {
  for (int64_t j = block.keys.begin; j < block.keys.end; j += chunk) {
    visit(ScoreBlock{block.queries, {j, std::min(block.keys.end, j + chunk)}});
  }
}

void scale_floats(float* row, int64_t count, float factor) {
  for (int64_t j = 0; j < count; j += kLanes) {
    store(row + j, load(row + j, count - j) * factor, count - j);
  }
}

// Some keys or values of one head, as the right operand of products.
class PackedHead {
 public:
  PackedHead(const Heads<const float>& tensor, int64_t keys, int64_t width, bool transposed)
      : tensor_(tensor),
        width_(width),
        transposed_(transposed),
        memory_(round_up(keys, kPanelColumns) * round_up(width, kPanelColumns)) {}

  void pack(int64_t sample, int64_t head, Positions keys) {
    const MatrixView rows{tensor_.row(sample, head, keys.begin), tensor_.row_stride};
    if (keys.empty() || (rows.data == source_ && keys == keys_)) {
      return;
    }
    source_ = rows.data;
    keys_ = keys;
    panels_ = transposed_ ? pack_panels(rows.transposed(), width_, keys.size(), memory_.data())
                          : pack_panels(rows, keys.size(), width_, memory_.data());
  }

  // If transposed, `out` is the block's scores. Otherwise `left` is.
  void multiply(const ScoreBlock& block, const MatrixView& left, const ProductOutput& out) const {
    const int64_t skipped = block.keys.begin - keys_.begin;
    if (transposed_) {
      multiply_block({block.queries.size(), round_up(block.keys.size(), kLanes), width_}, left,
                     panels_.from(0, skipped), out);
    } else {
      multiply_block({block.queries.size(), width_, block.keys.size()}, left,
                     panels_.from(skipped, 0), out);
    }
  }

 private:
  Heads<const float> tensor_;
  int64_t width_;
  bool transposed_;
  Scratch memory_;
  const float* source_ = nullptr;
  Positions keys_;
  Panels panels_{};
};

// A scratch matrix whose rows do not compete for cache sets.
class ScratchRows {
 public:
  ScratchRows(int64_t rows, int64_t columns)
      : columns_(columns),
        stride_((divide_up(columns, kLineFloats) | 1) * kLineFloats),
        memory_(rows * stride_) {}

  int64_t columns() const { return columns_; }
  float* row(int64_t i) const { return memory_.data() + i * stride_; }
  MatrixView matrix() const { return {row(0), stride_}; }
  Panels panels() const { return Panels::of(row(0), stride_); }
  ProductOutput output() const { return {row(0), stride_}; }

  void assign(const MatrixView& from, int64_t rows, float factor) const {
    for (int64_t i = 0; i < rows; ++i) {
      for (int64_t j = 0; j < columns_; j += kLanes) {
        store(row(i) + j, load(from.from(i, j).data, columns_ - j) * factor);
      }
    }
  }

 private:
  int64_t columns_;
  int64_t stride_;
  Scratch memory_;
};

// What both passes do for the current head.
struct AttentionHead {
  explicit AttentionHead(const Attention& attention) : a(attention) {}

  // Calls `visit()` with each head of the share as the current one.
  template <typename Visit>
  void for_each(HeadShare share, const Visit& visit) {
    for (int64_t index = 0; index < a.batch * a.heads; ++index) {
      if (index / (share.splits_groups ? 1 : group) % share.count == share.index) {
        sample = index / a.heads;
        head = index % a.heads;
        visible.select(sample, head);
        pack(transposed_keys);
        visit();
      }
    }
  }

  void pack(PackedHead& packed) const { packed.pack(sample, head / group, visible.keys()); }
  int64_t first_log_sum() const { return (sample * a.heads + head) * a.queries; }
  template <typename Float>
  Float* row(const Heads<Float>& tensor, int64_t query) const {
    return tensor.row(sample, head, query);
  }

  void load_queries(Positions rows) const {
    queries.assign({row(a.query, rows.begin), a.query.row_stride}, rows.size(), a.scale);
  }

  void compute_scores(const ScoreBlock& block) {
    for_key_chunks(block, kKeyChunk, [&](const ScoreBlock& chunk) {
      transposed_keys.multiply(chunk, queries.matrix(),
                               scores.output().from(0, chunk.keys.begin - block.keys.begin));
    });
    for (int64_t i = 0; i < block.queries.size(); ++i) {
      visible.apply(block.queries.begin + i, block.keys, scores.row(i));
    }
    dropout.draw(sample, head, block);
  }

  // Of the output or the query's gradient.
  void fill_skipped_rows(const Heads<float>& tensor, int64_t width) const {
    for (int64_t i = 0; i < a.queries; ++i) {
      if (visible.sees_nothing(i)) {
        const bool is_nan = a.softmax == AttentionSoftmax::kPlain && visible.is_live(i);
        std::fill_n(row(tensor, i), width, is_nan ? NAN : 0);
      }
    }
  }

  const Attention& a;
  int64_t group = a.heads / a.key_heads;
  int64_t sample = 0;
  int64_t head = 0;
  VisibleScores visible{a};
  ScoreDropout dropout{a};
  PackedHead transposed_keys{a.key, a.keys, a.width, true};
  ScratchRows queries{kMaxQueryBlock, a.width};  // scaled
  ScratchRows scores{kMaxQueryBlock, a.keys};
};

// Replaces the scores by unnormalized weights after dropout, and returns each row's missing factor.
// Each step is a loop of its own, so that the reductions of short rows overlap.
QueryValues exponentiate_scores(const AttentionHead& current, const ScoreBlock& block,
                                float* log_sums) {
  const int64_t rows = block.queries.size();
  const int64_t columns = block.keys.size();
  for (int64_t i = 0; i < rows; ++i) {
    const float* row = current.scores.row(i);
    Vector maxima = broadcast(kMasked);
    for (int64_t j = 0; j < columns; j += kLanes) {
      maxima = maximum(load(row + j), maxima);
    }
    const float largest = maximum_of_lanes(maxima);
    log_sums[i] = largest == kMasked ? 0 : largest;
  }
  QueryValues factors{};
  for (int64_t i = 0; i < rows; ++i) {
    float* row = current.scores.row(i);
    const ScoreDropout::Row drop = current.dropout.row(i);
    const float shift = log_sums[i];
    Vector sums{};
    for (int64_t j = 0; j < columns; j += kLanes) {
      const Vector weights = exp_without_overflow(load(row + j) - shift);
      store(row + j, drop(j, weights));
      sums += weights;
    }
    factors[i] = sum_of_lanes(sums);
  }
  for (int64_t i = 0; i < rows; ++i) {
    if (factors[i] != 0) {
      log_sums[i] += std::log(factors[i]);
      factors[i] = current.dropout.scale() / factors[i];
    }
  }
  return factors;
}

class AttentionBackward {
 public:
  AttentionBackward(const Attention& attention, const Heads<const float>& output,
                    const float* log_sums, const AttentionGradients& gradients)
      : a_(attention), output_(output), log_sums_(log_sums), gradients_(gradients) {}

  void run(HeadShare share) {
    const int64_t group = share.splits_groups ? 1 : current_.group;
    current_.for_each(share, [&] {
      current_.pack(keys_);
      current_.pack(transposed_values_);
      for (const ScratchRows* sums : {&key_sums_, &value_sums_}) {
        std::fill(sums->row(0), sums->row(a_.keys), 0.0F);
      }
      for (const ScoreBlock& block : current_.visible.blocks()) {
        run_block(block);
      }
      current_.fill_skipped_rows(gradients_.query, a_.width);
      add_to_group(key_sums_, gradients_.key, group);
      add_to_group(value_sums_, gradients_.value, group);
    });
  }

 private:
  void run_block(const ScoreBlock& block) {
    const int64_t first = block.queries.begin;
    const int64_t rows = block.queries.size();
    const float* log_sums = log_sums_ + current_.first_log_sum() + first;
    current_.load_queries(block.queries);
    output_gradients_.assign({current_.row(gradients_.output, first), gradients_.output.row_stride},
                             rows, current_.dropout.scale());
    QueryValues means{};
    bool normalizes = false;
    for (int64_t i = 0; i < rows; ++i) {
      means[i] = dot_product(current_.row(gradients_.output, first + i),
                             current_.row(output_, first + i), a_.value_width);
      normalizes |= a_.softmax != AttentionSoftmax::kFlash && std::abs(log_sums[i]) > kCoarseLogSum;
    }
    ProductOutput of_queries{current_.row(gradients_.query, first), gradients_.query.row_stride};
    for_key_chunks(block, normalizes ? a_.keys : kKeyChunk, [&](const ScoreBlock& chunk) {
      current_.compute_scores(chunk);
      transposed_values_.multiply(chunk, output_gradients_.matrix(), score_gradients_.output());
      for (int64_t i = 0; i < rows; ++i) {
        const float log_sum = normalizes ? shift_row(chunk, i, log_sums[i]) : log_sums[i];
        differentiate_row(chunk, i, log_sum, means[i]);
      }
      keys_.multiply(chunk, score_gradients_.matrix(), of_queries);
      of_queries = of_queries.accumulating();
      add_product(chunk, score_gradients_, current_.queries, key_sums_);
      add_product(chunk, current_.scores, output_gradients_, value_sums_);
    });
    for (int64_t i = 0; i < rows; ++i) {
      scale_floats(of_queries.from(i, 0).out, a_.width, a_.scale);
    }
  }

  // Subtracts `shift` from all scores of a query, and returns their new log-sum-exp.
  float shift_row(const ScoreBlock& block, int64_t i, float shift) const {
    float* row = current_.scores.row(i);
    Vector sums{};
    for (int64_t j = 0; j < block.keys.size(); j += kLanes) {
      store(row + j, load(row + j) - shift);
      sums += exp(load(row + j));
    }
    const float sum = sum_of_lanes(sums);
    return sum == 0 ? 0 : std::log(sum);
  }

  // Turns scores into the kept probabilities, and the weights' gradients into the scores'.
  void differentiate_row(const ScoreBlock& block, int64_t i, float log_sum, float mean) const {
    float* scores = current_.scores.row(i);
    float* gradients = score_gradients_.row(i);
    const ScoreDropout::Row drop = current_.dropout.row(i);
    const int64_t columns = block.keys.size();
    for (int64_t j = 0; j < columns; j += kLanes) {
      const Vector probabilities = exp_without_overflow(load(scores + j) - log_sum);
      const Vector slopes = drop(j, load(gradients + j)) - mean;
      store(scores + j, drop(j, probabilities));
      store(gradients + j, probabilities * slopes);
    }
    if (gradients_.scores.data != nullptr) {
      std::copy_n(gradients, columns,
                  current_.row(gradients_.scores, block.queries.begin + i) + block.keys.begin);
    }
  }

  static void add_product(const ScoreBlock& block, const ScratchRows& scores,
                          const ScratchRows& per_query, const ScratchRows& sums) {
    multiply_block({block.keys.size(), round_up(sums.columns(), kLanes), block.queries.size()},
                   scores.matrix().transposed(), per_query.panels(),
                   sums.output().from(block.keys.begin, 0).accumulating());
  }

  void add_to_group(const ScratchRows& sums, const Heads<float>& gradient, int64_t group) const {
    const bool is_first = current_.head % group == 0;
    const int64_t width = sums.columns();
    for (int64_t key = 0; key < a_.keys; ++key) {
      float* out = gradient.row(current_.sample, current_.head / group, key);
      for (int64_t j = 0; j < width; j += kLanes) {
        const Vector own = load(sums.row(key) + j);
        store(out + j, is_first ? own : own + load(out + j, width - j), width - j);
      }
    }
  }

  const Attention& a_;
  const Heads<const float>& output_;
  const float* log_sums_;
  const AttentionGradients& gradients_;
  AttentionHead current_{a_};
  PackedHead keys_{a_.key, a_.keys, a_.width, false};
  PackedHead transposed_values_{a_.value, a_.keys, a_.value_width, true};
  ScratchRows output_gradients_{kMaxQueryBlock, a_.value_width};  // times dropout's scale
  ScratchRows score_gradients_{kMaxQueryBlock, a_.keys};
  ScratchRows key_sums_{a_.keys, a_.width};
  ScratchRows value_sums_{a_.keys, a_.value_width};
};

}  // namespace

void attention_forward(const Attention& attention, const Heads<float>& output, float* log_sums,
                       HeadShare share) {
  AttentionHead current(attention);
  PackedHead values(attention.value, attention.keys, attention.value_width, false);
  current.for_each(share, [&] {
    current.pack(values);
    float* own_sums = log_sums + current.first_log_sum();
    std::fill_n(own_sums, attention.queries, 0.0F);
    for (const ScoreBlock& block : current.visible.blocks()) {
      current.load_queries(block.queries);
      current.compute_scores(block);
      const QueryValues factors =
          exponentiate_scores(current, block, own_sums + block.queries.begin);
      ProductOutput out{current.row(output, block.queries.begin), output.row_stride};
      for_key_chunks(block, kKeyChunk, [&](const ScoreBlock& chunk) {
        values.multiply(chunk, current.scores.matrix().from(0, chunk.keys.begin - block.keys.begin),
                        out);
        out = out.accumulating();
      });
      for (int64_t i = 0; i < block.queries.size(); ++i) {
        scale_floats(out.from(i, 0).out, attention.value_width, factors[i]);
      }
    }
    current.fill_skipped_rows(output, attention.value_width);
  });
}

void attention_backward(const Attention& attention, const Heads<const float>& output,
                        const float* log_sums, const AttentionGradients& gradients,
                        HeadShare share) {
  AttentionBackward(attention, output, log_sums, gradients).run(share);
}

}  // namespace millrace::kernels::MILLRACE_TARGET
