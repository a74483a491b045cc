// Scaled dot-product attention. No [queries, keys] matrix is kept: the backward pass recomputes the
// probabilities from their log-sum-exp (Dao et al., "FlashAttention", NeurIPS 2022).
#pragma once

#include <cstdint>

#include "millrace/kernels/kernel.h"

namespace millrace::kernels {

// [batch, heads, rows, width], where each row is contiguous.
template <typename Float>
struct Heads {
  Float* data = nullptr;
  int64_t sample_stride = 0;
  int64_t head_stride = 0;
  int64_t row_stride = 0;

  Float* row(int64_t sample, int64_t head, int64_t index) const {
    return data + sample * sample_stride + head * head_stride + index * row_stride;
  }
};

// All sizes are positive. A query that may attend to nothing gets zeros.
struct Attention {
  int64_t batch = 1;
  int64_t heads = 1;
  int64_t key_heads = 1;  // divides `heads`
  int64_t queries = 1;
  int64_t keys = 1;
  int64_t width = 1;
  float scale = 1;
  bool causal = false;  // query i attends to keys 0 to i; the others are not computed
  Heads<const float> query = {};
  Heads<const float> key = {};
  Heads<const float> value = {};
  Heads<const float> mask = {};  // added to the scores, if it has data; its width is `keys`
};

struct AttentionGradients {
  Heads<const float> output;
  Heads<float> query;
  Heads<float> key;    // added to
  Heads<float> value;  // added to
};

// `log_sums` is [batch, heads, queries], contiguous.
MILLRACE_KERNEL(attention_forward,
                void(const Attention& attention, const Heads<float>& output, float* log_sums));
MILLRACE_KERNEL(attention_backward,
                void(const Attention& attention, const Heads<const float>& output,
                     const float* log_sums, const AttentionGradients& gradients));

}  // namespace millrace::kernels
