// Scaled dot-product attention. No [queries, keys] matrix is kept: the backward pass recomputes the
// probabilities from their log-sum-exp (Dao et al., "FlashAttention", NeurIPS 2022).
#pragma once

#include <cstdint>
#include <optional>

#include "millrace/model/kernels/kernel.h"
#include "millrace/model/kernels/philox.h"

namespace millrace::kernels {

// [batch, heads, rows, width], where each row is contiguous.
template <typename Float>
struct Heads {
  Float* data = nullptr;
  int64_t sample_stride = 0;
  int64_t head_stride = 0;
  int64_t row_stride = 0;

  int64_t offset(int64_t sample, int64_t head, int64_t index) const {
    return sample * sample_stride + head * head_stride + index * row_stride;
  }
  Float* row(int64_t sample, int64_t head, int64_t index) const {
    return data + offset(sample, head, index);
  }
};

// PyTorch's three ways to compute attention. They differ where a mask hides all keys of a query.
enum class AttentionSoftmax {
  kSafe,   // infinite masks give zeros
  kPlain,  // they give NaN
  kFlash,  // zeros; after a huge finite mask, the backward pass trusts the rounded log-sum-exp
};

struct AttentionDropout {
  UniformDraws draws;  // of [batch, heads, queries, keys]; its `count` covers whole heads
  float keep = 1;      // a probability stays if its draw is below this
  int64_t heads = 1;   // tensor parallelism computes only some of them
  int64_t first_head = 0;
  // Unless it is 0, the draws are those of [length, length] scores, of which these are a block.
  int64_t length = 0;
  int64_t first_query = 0;
  int64_t first_key = 0;
};

// All sizes are positive. Keys before a query's first visible key and after its last are skipped.
struct Attention {
  int64_t batch = 1;
  int64_t heads = 1;
  int64_t key_heads = 1;  // divides `heads`
  int64_t queries = 1;
  int64_t keys = 1;
  int64_t width = 1;
  float scale = 1;
  bool causal = false;  // query i attends to keys 0 to i
  Heads<const float> query = {};
  Heads<const float> key = {};
  Heads<const float> value = {};
  Heads<const float> mask = {};        // added to the scores, if it has data; its width is `keys`
  Heads<const bool> visible = {};      // a boolean mask, instead of `mask`
  const bool* live_queries = nullptr;  // [batch, queries]; the others get zeros
  int64_t value_width = width;
  AttentionSoftmax softmax = AttentionSoftmax::kSafe;
  std::optional<AttentionDropout> dropout = {};
};

struct AttentionGradients {
  Heads<const float> output;
  Heads<float> query;
  Heads<float> key;
  Heads<float> value;
  Heads<float> scores = {};  // if it has data; skipped scores are not written
};

// One thread's part. The heads of all samples are dealt out in turn, which balances samples of
// different lengths.
struct HeadShare {
  int64_t index = 0;
  int64_t count = 1;
  // Otherwise heads with one key head stay together. If set, the gradients of key and value have an
  // entry per query head.
  bool splits_groups = false;
};

// `log_sums` is [batch, heads, queries], contiguous.
MILLRACE_KERNEL(attention_forward, void(const Attention& attention, const Heads<float>& output,
                                        float* log_sums, HeadShare share));
MILLRACE_KERNEL(attention_backward,
                void(const Attention& attention, const Heads<const float>& output,
                     const float* log_sums, const AttentionGradients& gradients, HeadShare share));

}  // namespace millrace::kernels
