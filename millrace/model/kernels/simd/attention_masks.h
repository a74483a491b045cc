// Which scores of an attention head are computed, and which of them dropout keeps.
#pragma once

#include <cmath>
#include <vector>

#include "millrace/model/kernels/attention.h"
#include "millrace/model/kernels/simd/tile.h"

namespace millrace::kernels::MILLRACE_TARGET {

inline constexpr int64_t kMaxQueryBlock = 8 * kTileRows;
inline constexpr float kMasked = -__builtin_inff();

// Of queries or keys.
struct Positions {
  int64_t begin = 0;
  int64_t end = 0;

  int64_t size() const { return end - begin; }
  bool empty() const { return begin == end; }
  bool operator==(const Positions&) const = default;
  Positions joined(Positions other) const {
    return empty()         ? other
           : other.empty() ? *this
                           : Positions{std::min(begin, other.begin), std::max(end, other.end)};
  }
};

struct ScoreBlock {
  Positions queries;
  Positions keys;
};

// Covers the visible scores of one head with blocks.
class VisibleScores {
 public:
  explicit VisibleScores(const Attention& attention) : a_(attention), rows_(a_.queries) {}

  void select(int64_t sample, int64_t head) {
    if (sample == sample_ && a_.mask.head_stride == 0 && a_.visible.head_stride == 0) {
      return;
    }
    sample_ = sample;
    head_ = head;
    keys_ = {};
    const bool rows_agree = !a_.causal && a_.mask.row_stride == 0 && a_.visible.row_stride == 0;
    const Row first = scan(0);
    for (int64_t i = 0; i < a_.queries; ++i) {
      rows_[i] = !is_live(i) ? Row() : rows_agree ? first : scan(i);
      keys_ = keys_.joined(rows_[i].keys);
    }
    cut_blocks();
  }

  Positions keys() const { return keys_; }
  // Their keys begin a whole number of panels after keys().begin.
  const std::vector<ScoreBlock>& blocks() const { return blocks_; }
  bool is_live(int64_t query) const {
    return a_.live_queries == nullptr || a_.live_queries[sample_ * a_.queries + query];
  }
  bool sees_nothing(int64_t query) const { return rows_[query].keys.empty(); }

  // Masks a query's scores for `keys`, and the rest of their last vector.
  void apply(int64_t query, Positions keys, float* __restrict scores) const {
    const Row& row = rows_[query];
    const int64_t begin = std::clamp(row.keys.begin, keys.begin, keys.end) - keys.begin;
    const int64_t end = std::clamp(row.keys.end, keys.begin, keys.end) - keys.begin;
    if (row.reads_mask && a_.mask.data != nullptr) {
      const float* mask = a_.mask.row(sample_, head_, query) + keys.begin;
      for (int64_t j = begin; j < end; ++j) {
        scores[j] += mask[j];
      }
    } else if (row.reads_mask) {
      const uint8_t* flags = flags_of(query) + keys.begin;
      for (int64_t j = begin; j < end; ++j) {
        scores[j] += flags[j] != 0 ? 0 : kMasked;
      }
    }
    std::fill_n(scores, begin, kMasked);
    for (int64_t j = end / kLanes * kLanes; j < keys.size(); j += kLanes) {
      const auto is_visible = lane_numbers() < static_cast<int32_t>(end - j);
      store(scores + j, is_visible ? load(scores + j) : broadcast(kMasked));
    }
  }

 private:
  struct Row {
    Positions keys;           // from the first visible one to the last
    bool reads_mask = false;  // which changes some score between them
  };

  // As bytes, which the compiler converts a vector at a time.
  const uint8_t* flags_of(int64_t query) const {
    return reinterpret_cast<const uint8_t*>(a_.visible.row(sample_, head_, query));
  }

  template <typename Element>
  static Positions trimmed(Positions keys, const Element* mask, Element hidden) {
    while (!keys.empty() && mask[keys.end - 1] <= hidden) {
      --keys.end;
    }
    while (!keys.empty() && mask[keys.begin] <= hidden) {
      ++keys.begin;
    }
    return keys;
  }

  Row scan(int64_t query) const {
    const Positions all{0, a_.causal ? std::min(a_.keys, query + 1) : a_.keys};
    if (a_.visible.data != nullptr) {
      const uint8_t* flags = flags_of(query);
      const Positions keys = trimmed<uint8_t>(all, flags, 0);
      return {keys, std::memchr(flags + keys.begin, 0, keys.size()) != nullptr};
    }
    if (a_.mask.data == nullptr) {
      return {all};
    }
    // A finite mask, such as the lowest float, hides a key only beside a far higher one.
    constexpr float kHuge = -1e30F;
    const float* mask = a_.mask.row(sample_, head_, query);
    const Positions keys = trimmed(all, mask, kHuge);
    return {!keys.empty() && mask[keys.begin] > kHuge / 2 ? keys : trimmed(all, mask, kMasked),
            true};
  }

  ScoreBlock block_from(int64_t first, int64_t most) const {
    ScoreBlock block{{first, first}, {}};
    for (int64_t i = first; i < std::min(a_.queries, first + most); ++i) {
      if (!sees_nothing(i)) {
        block = {{first, i + 1}, block.keys.joined(rows_[i].keys)};
      }
    }
    block.keys.begin -= (block.keys.begin - keys_.begin) % kPanelColumns;
    return block;
  }

  // Tall blocks multiply faster, but cover more hidden scores along a diagonal.
  void cut_blocks() {
    blocks_.clear();
    for (int64_t i = 0; i < a_.queries;) {
      if (sees_nothing(i)) {
        ++i;
        continue;
      }
      const ScoreBlock low = block_from(i, kMaxQueryBlock / 2);
      const ScoreBlock tall = block_from(i, kMaxQueryBlock);
      blocks_.push_back(8 * tall.keys.size() <= 9 * low.keys.size() ? tall : low);
      i = blocks_.back().queries.end;
    }
  }

  const Attention& a_;
  int64_t sample_ = -1;
  int64_t head_ = 0;
  std::vector<Row> rows_;
  Positions keys_;
  std::vector<ScoreBlock> blocks_;
};

// The draws of one block at a time. Without dropout it keeps everything.
class ScoreDropout {
 public:
  struct Row {
    const uint32_t* words;
    int32_t threshold;

    // Zeroes the dropped ones among the values from column `j` of the block on.
    Vector operator()(int64_t j, Vector values) const {
      if (words == nullptr) {
        return values;
      }
      using Words = uint32_t __attribute__((vector_size(4 * kLanes)));
      Words drawn;
      std::memcpy(&drawn, words + j, sizeof(drawn));
      return IntVector(drawn >> UniformDraws::kDroppedBits) < threshold ? values : Vector{};
    }
  };

  explicit ScoreDropout(const Attention& attention) : a_(attention) {
    if (a_.dropout) {
      words_.resize(kMaxQueryBlock * (a_.keys + 2 * kWordBatch));
      threshold_ = static_cast<int32_t>(std::ceil(double{a_.dropout->keep} * 0x1p23 - 0.5));
    }
  }

  float scale() const { return a_.dropout ? 1 / a_.dropout->keep : 1; }
  Row row(int64_t i) const { return {rows_[i], threshold_}; }

  void draw(int64_t sample, int64_t head, const ScoreBlock& block) {
    if (!a_.dropout) {
      return;
    }
    const AttentionDropout& dropout = *a_.dropout;
    const int64_t matrix = sample * dropout.heads + dropout.first_head + head;
    const int64_t queries = dropout.length > 0 ? dropout.length : a_.queries;
    const int64_t keys = dropout.length > 0 ? dropout.length : a_.keys;
    const int64_t element = (matrix * queries + dropout.first_query + block.queries.begin) * keys +
                            dropout.first_key + block.keys.begin;
    const RandomKey key = dropout.draws.key_of(element);
    const int64_t first = element % dropout.draws.count;
    // Short gaps between the rows are drawn too.
    const bool at_once = round_up(block.keys.size(), kWordBatch) >= keys;
    const int64_t count = block.keys.size() + (at_once ? (block.queries.size() - 1) * keys : 0);
    uint32_t* out = words_.data();
    for (int64_t i = 0; i < block.queries.size(); ++i) {
      if (at_once && i > 0) {
        rows_[i] = rows_[i - 1] + keys;
        continue;
      }
      const int64_t word = first + i * keys;
      const int64_t skipped = word % kWordsPerBlock;
      const int64_t drawn = round_up(skipped + count, kWordBatch);
      random_words(key, word - skipped, drawn, out);
      rows_[i] = out + skipped;
      out += drawn;
    }
  }

 private:
  static constexpr int64_t kWordBatch = 4 * kLanes;  // that random_words() computes together

  const Attention& a_;
  int32_t threshold_ = 0;
  std::vector<uint32_t> words_;
  std::array<const uint32_t*, kMaxQueryBlock> rows_{};
};

}  // namespace millrace::kernels::MILLRACE_TARGET
