// Columns of a state are independent, so it is cut into strips that fit the L1 cache. A sweep takes
// one strip through all tokens. The forward pass is one sweep, and the backward pass is three:
//
//   values    backwards in time, with the state's gradient
//   queries   forwards in time, with the transposed state
//   keys      backwards in time, with the transposed gradient
//
// Each token costs one pass over the strip, because its update is delayed until the next token's
// pass. Its effect on its own output is added separately.
#include <array>

#include "millrace/model/kernels/scan.h"
#include "millrace/model/kernels/simd/math.h"
#include "millrace/model/kernels/subnormals.h"

namespace millrace::kernels::MILLRACE_TARGET {
namespace {

constexpr int64_t kStripColumns = 2 * kLanes;
// The decay's gradient is a running sum. It is computed anew at this distance, or its rounding
// errors would grow with the length.
constexpr int64_t kExactDecayTokens = 32;

// One row of a strip.
struct StripRow {
  Vector low{};
  Vector high{};

  static StripRow at(const float* from) { return {load(from), load(from + kLanes)}; }
  static StripRow all(float value) { return {broadcast(value), broadcast(value)}; }
  void store_at(float* to) const {
    store(to, low);
    store(to + kLanes, high);
  }
  void store_at(float* to, int64_t count) const {
    store(to, low, count);
    store(to + kLanes, high, std::max<int64_t>(0, count - kLanes));
  }
  StripRow operator+(const StripRow& other) const { return {low + other.low, high + other.high}; }
  StripRow operator-(const StripRow& other) const { return {low - other.low, high - other.high}; }
  StripRow operator*(const StripRow& other) const { return {low * other.low, high * other.high}; }
  StripRow operator*(float factor) const { return {low * factor, high * factor}; }
};

// A row for each token of one head, padded with zeros to whole strips.
class TokenRows {
 public:
  TokenRows(int64_t tokens, int64_t width)
      : tokens_(tokens),
        width_(width),
        stride_(round_up(width, kStripColumns)),
        memory_(tokens * stride_) {}

  float* operator[](int64_t token) const { return memory_.data() + token * stride_; }
  StripRow strip(int64_t token, int64_t column) const {
    return StripRow::at((*this)[token] + column);
  }

  void assign(const float* from, int64_t from_stride) const {
    for (int64_t t = 0; t < tokens_; ++t) {
      for (int64_t j = 0; j < stride_; j += kLanes) {
        store((*this)[t] + j, j < width_ ? load(from + t * from_stride + j, width_ - j) : Vector{});
      }
    }
  }

  void scale(int64_t token, float factor) const {
    for (int64_t j = 0; j < stride_; j += kLanes) {
      store((*this)[token] + j, load((*this)[token] + j) * factor);
    }
  }

 private:
  int64_t tokens_;
  int64_t width_;
  int64_t stride_;
  Scratch memory_;
};

// An update of a strip: element (i, j) gains rows[i] * columns[j].
struct OuterProduct {
  const float* rows;
  StripRow columns;
};

// A factor for each row of a strip, or else for each column.
struct StripDecay {
  const float* rows = nullptr;
  StripRow columns = StripRow::all(1);
};

class StateStrip {
 public:
  explicit StateStrip(int64_t rows) : rows_(rows), memory_(rows * kStripColumns) {}

  int64_t size() const { return rows_ * kStripColumns; }
  float* data() const { return memory_.data(); }

  // Copies the first columns of a matrix, or zeros if it has no data.
  void assign(const float* from, int64_t row_stride, int64_t column_stride, int64_t columns) const {
    std::fill_n(data(), size(), 0.0F);
    for (int64_t j = 0; from != nullptr && j < std::min(columns, kStripColumns); ++j) {
      for (int64_t i = 0; i < rows_; ++i) {
        data()[i * kStripColumns + j] = from[i * row_stride + j * column_stride];
      }
    }
  }

  void copy_to(float* to, int64_t row_stride, int64_t columns) const {
    for (int64_t i = 0; i < rows_; ++i) {
      StripRow::at(data() + i * kStripColumns).store_at(to + i * row_stride, columns);
    }
  }

  // Returns the column sums of the elementwise product with another strip's data.
  StripRow column_products(const float* other) const {
    StripRow sums;
    for (int64_t i = 0; i < size(); i += kStripColumns) {
      sums = sums + StripRow::at(data() + i) * StripRow::at(other + i);
    }
    return sums;
  }

  // Adds the updates, and applies the decay. Returns the product of each of `reads` and the result.
  template <std::size_t kUpdates, std::size_t kReads>
  std::array<StripRow, kReads> advance(const std::array<OuterProduct, kUpdates>& updates,
                                       const StripDecay& decay,
                                       const std::array<const float*, kReads>& reads) const {
    if (decay.rows != nullptr) {
      return pass(updates, reads, [rows = decay.rows](int64_t i) { return rows[i]; });
    }
    return pass(updates, reads, [columns = decay.columns](int64_t) { return columns; });
  }

 private:
  template <std::size_t kUpdates, std::size_t kReads, typename Decay>
  std::array<StripRow, kReads> pass(const std::array<OuterProduct, kUpdates> updates,
                                    const std::array<const float*, kReads> reads,
                                    const Decay decay_of) const {
    std::array<StripRow, kReads> sums{};
    float* const first = data();
    const int64_t rows = rows_;
#pragma GCC unroll 4
    for (int64_t i = 0; i < rows; ++i) {
      StripRow row = StripRow::at(first + i * kStripColumns);
      for (const OuterProduct& update : updates) {
        row = row + update.columns * update.rows[i];
      }
      row = row * decay_of(i);
      row.store_at(first + i * kStripColumns);
      for (std::size_t n = 0; n != kReads; ++n) {
        sums[n] = sums[n] + row * reads[n][i];
      }
    }
    return sums;
  }

  int64_t rows_;
  Scratch memory_;
};

// The operands of one head that both passes read.
struct ScanHead {
  explicit ScanHead(const LinearScan& scan) : s(scan) {}

  void select(int64_t sample_and_head) {
    const int64_t sample = sample_and_head / s.heads;
    const int64_t head = sample_and_head % s.heads;
    first_row = sample * s.tokens * s.heads + head;
    first_of_state = sample_and_head * s.key_width * s.value_width;
    const int64_t key_row = sample * s.tokens * s.key_heads + head / (s.heads / s.key_heads);
    if (key_row != packed_key_row) {
      packed_key_row = key_row;
      queries.assign(s.query + key_row * s.key_width, s.key_heads * s.key_width);
      keys.assign(s.key + key_row * s.key_width, s.key_heads * s.key_width);
      for (int64_t t = 0; t < s.tokens; ++t) {
        own_scores.data()[t] = dot_product(queries[t], keys[t], s.key_width);
      }
    }
    decays.assign(s.log_decay + first_row * s.decay_width, s.heads * s.decay_width);
    for (int64_t t = 0; t < s.tokens; ++t) {
      for (int64_t j = 0; j < s.decay_width; j += kLanes) {
        store(decays[t] + j, exp(load(decays[t] + j)));
      }
    }
  }

  // The index of a token's row in an array of [batch, tokens, heads, ...].
  int64_t row(int64_t token) const { return first_row + token * s.heads; }
  void pack_values(const TokenRows& rows, const float* from) const {
    rows.assign(from + first_row * s.value_width, s.heads * s.value_width);
  }
  const float* in_state(const float* states, int64_t offset) const {
    return states == nullptr ? nullptr : states + first_of_state + offset;
  }

  StripDecay decay(int64_t token) const {
    return s.decay_width == 1 ? StripDecay{nullptr, StripRow::all(*decays[token])}
                              : StripDecay{decays[token]};
  }
  StripDecay transposed_decay(int64_t token, int64_t column) const {
    return s.decay_width == 1 ? decay(token) : StripDecay{nullptr, decays.strip(token, column)};
  }

  const LinearScan& s;
  int64_t first_row = 0;
  int64_t first_of_state = 0;
  int64_t packed_key_row = -1;
  TokenRows queries{s.tokens, s.key_width};
  TokenRows keys{s.tokens, s.key_width};
  TokenRows decays{s.tokens, s.decay_width};
  Scratch own_scores{s.tokens};  // each token's query times its key
};

template <bool kDelta>
void scan_forward(const LinearScan& s, const LinearScanResults& results, WorkRange range) {
  ScanHead head(s);
  const TokenRows values(s.tokens, s.value_width);
  const StateStrip state(s.key_width);
  for (int64_t index = range.first; index < range.end(); ++index) {
    head.select(index);
    head.pack_values(values, s.value);
    for (int64_t j = 0; j < s.value_width; j += kStripColumns) {
      const int64_t columns = s.value_width - j;
      state.assign(head.in_state(s.initial_state, j), s.value_width, 1, columns);
      std::array<OuterProduct, 1> update = {{{head.keys[0], {}}}};
      for (int64_t t = 0; t < s.tokens; ++t) {
        const int64_t place = head.row(t) * s.value_width + j;
        std::array<const float*, 1 + kDelta> reads{};
        reads.back() = head.keys[t];
        reads.front() = head.queries[t];
        const auto read = state.advance(update, head.decay(t), reads);
        StripRow written = values.strip(t, j);
        if constexpr (kDelta) {
          const StripRow error = written - read[1];
          error.store_at(results.errors + place, columns);
          written = error * s.beta[head.row(t)];
        }
        (read[0] + written * head.own_scores.data()[t]).store_at(results.output + place, columns);
        update[0] = {head.keys[t], written};
      }
      state.advance<1, 0>(update, {}, {});
      state.copy_to(results.final_state + head.first_of_state + j, s.value_width, columns);
    }
  }
}

template <bool kDelta>
class ScanBackward {
 public:
  ScanBackward(const LinearScan& scan, const float* errors, const LinearScanGradients& gradients)
      : s_(scan), errors_(errors), gradients_(gradients) {}

  void run(int64_t sample_and_head) {
    head_.select(sample_and_head);
    head_.pack_values(output_gradients_, gradients_.output);
    head_.pack_values(written_, kDelta ? errors_ : s_.value);
    for (int64_t j = 0; j < s_.value_width; j += kStripColumns) {
      sweep_values(j);
    }
    for (int64_t t = 0; t < s_.tokens; ++t) {
      finish_values(t);
    }
    for (int64_t j = 0; j < s_.key_width; j += kStripColumns) {
      sweep_queries(j);
      sweep_keys(j);
    }
  }

 private:
  static constexpr std::size_t kTerms = 1 + kDelta;

  // Computes the gradient of what each token writes into the state, and that of the initial state.
  void sweep_values(int64_t j) {
    const int64_t columns = s_.value_width - j;
    state_.assign(head_.in_state(gradients_.final_state, j), s_.value_width, 1, columns);
    std::array<OuterProduct, kTerms> updates;
    updates.fill({head_.keys[0], {}});
    StripDecay decay;
    for (int64_t t = s_.tokens - 1; t >= 0; --t) {
      const StripRow given = output_gradients_.strip(t, j);
      const StripRow gradient =
          state_.advance(updates, decay, std::array<const float*, 1>{head_.keys[t]})[0] +
          given * head_.own_scores.data()[t];
      gradient.store_at(value_gradients_[t] + j);
      updates[0] = {head_.queries[t], given};
      if constexpr (kDelta) {
        updates[1] = {head_.keys[t], gradient * -s_.beta[head_.row(t)]};
      }
      decay = head_.decay(t);
    }
    state_.advance<kTerms, 0>(updates, decay, {});
    state_.copy_to(gradients_.initial_state + head_.first_of_state + j, s_.value_width, columns);
  }

  // Computes the gradients of beta and of the value, and turns the error into what was written.
  void finish_values(int64_t t) {
    const int64_t row = head_.row(t);
    if constexpr (kDelta) {
      gradients_.beta[row] = dot_product(value_gradients_[t], written_[t], s_.value_width);
      value_gradients_.scale(t, s_.beta[row]);
      written_.scale(t, s_.beta[row]);
    }
    std::copy_n(value_gradients_[t], s_.value_width, gradients_.value + row * s_.value_width);
    own_gradients_.data()[t] = dot_product(written_[t], output_gradients_[t], s_.value_width);
  }

  // Computes the queries' gradient, and the terms of the other gradients that need the state.
  void sweep_queries(int64_t j) {
    const int64_t columns = s_.key_width - j;
    transposed_.assign(head_.in_state(s_.initial_state, j * s_.value_width), 1, s_.value_width,
                       columns);
    std::array<OuterProduct, 1> update = {{{written_[0], {}}}};
    for (int64_t t = 0; t < s_.tokens; ++t) {
      std::array<const float*, kTerms> reads{};
      reads.back() = value_gradients_[t];
      reads.front() = output_gradients_[t];
      const auto read = transposed_.advance(update, head_.transposed_decay(t, j), reads);
      const StripRow key = head_.keys.strip(t, j);
      const StripRow of_key = kDelta ? StripRow() - read.back() : StripRow();
      (read[0] + key * own_gradients_.data()[t])
          .store_at(gradients_.query + head_.row(t) * s_.key_width + j, columns);
      of_key.store_at(key_terms_[t]);
      (head_.queries.strip(t, j) * read[0] + key * of_key).store_at(decay_terms_[t]);
      if (float* copy = saved_state(t)) {
        std::copy_n(transposed_.data(), transposed_.size(), copy);
      }
      update[0] = {written_[t], key};
    }
  }

  // Completes the gradients of the keys and of the decay.
  void sweep_keys(int64_t j) {
    const int64_t columns = s_.key_width - j;
    transposed_.assign(head_.in_state(gradients_.final_state, j * s_.value_width), 1,
                       s_.value_width, columns);
    std::array<OuterProduct, kTerms> updates;
    updates.fill({written_[0], {}});
    StripDecay decay;
    StripRow of_decay;
    for (int64_t t = s_.tokens - 1; t >= 0; --t) {
      const StripRow read =
          transposed_.advance(updates, decay, std::array<const float*, 1>{written_[t]})[0];
      const StripRow query = head_.queries.strip(t, j);
      const StripRow key = head_.keys.strip(t, j);
      (read + query * own_gradients_.data()[t] + key_terms_.strip(t, 0))
          .store_at(gradients_.key + head_.row(t) * s_.key_width + j, columns);
      const float* saved = saved_state(t);
      of_decay = saved != nullptr ? transposed_.column_products(saved) : of_decay - key * read;
      of_decay = of_decay + decay_terms_.strip(t, 0);
      store_decay_gradient(t, j, of_decay);
      updates[0] = {output_gradients_[t], query};
      if constexpr (kDelta) {
        updates[1] = {value_gradients_[t], StripRow() - key};
      }
      decay = head_.transposed_decay(t, j);
    }
  }

  void store_decay_gradient(int64_t t, int64_t j, const StripRow& gradient) const {
    float* out = gradients_.log_decay + head_.row(t) * s_.decay_width;
    if (s_.decay_width == 1) {
      *out = (j == 0 ? 0 : *out) + sum_of_lanes(gradient.low + gradient.high);
    } else {
      gradient.store_at(out + j, s_.key_width - j);
    }
  }

  // Returns the place for a copy of the transposed strip, if this token keeps one. The last does.
  float* saved_state(int64_t t) const {
    const int64_t later = s_.tokens - 1 - t;
    return later % kExactDecayTokens == 0
               ? saved_states_.data() + later / kExactDecayTokens * transposed_.size()
               : nullptr;
  }

  const LinearScan& s_;
  const float* errors_;
  const LinearScanGradients& gradients_;
  ScanHead head_{s_};
  TokenRows output_gradients_{s_.tokens, s_.value_width};
  TokenRows written_{s_.tokens, s_.value_width};
  TokenRows value_gradients_{s_.tokens, s_.value_width};
  Scratch own_gradients_{s_.tokens};  // of ScanHead::own_scores
  TokenRows key_terms_{s_.tokens, kStripColumns};
  TokenRows decay_terms_{s_.tokens, kStripColumns};
  StateStrip state_{s_.key_width};
  StateStrip transposed_{s_.value_width};
  Scratch saved_states_{divide_up(s_.tokens, kExactDecayTokens) * transposed_.size()};
};

template <bool kDelta>
void scan_backward(const LinearScan& scan, const float* errors,
                   const LinearScanGradients& gradients, WorkRange range) {
  ScanBackward<kDelta> backward(scan, errors, gradients);
  for (int64_t index = range.first; index < range.end(); ++index) {
    backward.run(index);
  }
}

}  // namespace

void linear_scan_forward(const LinearScan& scan, const LinearScanResults& results,
                         WorkRange range) {
  [[maybe_unused]] const SubnormalsAsZero flushed;  // a state decays over padding
  (scan.beta != nullptr ? scan_forward<true> : scan_forward<false>)(scan, results, range);
}

void linear_scan_backward(const LinearScan& scan, const float* errors,
                          const LinearScanGradients& gradients, WorkRange range) {
  [[maybe_unused]] const SubnormalsAsZero flushed;
  (scan.beta != nullptr ? scan_backward<true> : scan_backward<false>)(scan, errors, gradients,
                                                                      range);
}

}  // namespace millrace::kernels::MILLRACE_TARGET
