// The recurrences of linear attention and of state-space layers. A state stays in the cache while
// it passes through all tokens, and no state of a token is saved for the backward pass.
//
// All arrays are contiguous, and all sizes are positive.
#pragma once

#include <cstdint>

#include "millrace/model/kernels/kernel.h"
#include "millrace/model/kernels/threads.h"

namespace millrace::kernels {

// Each head has a state S of [key_width, value_width]. For each token:
//
//   S      = exp(log_decay) * S             by rows
//   error  = value - S^T key
//   S     += key (beta * error)^T           or, without beta: S += key value^T
//   output = S^T query
//
// With beta this is the gated delta rule (Yang et al., arXiv 2412.06464). Without, it is gated
// linear attention, which includes Mamba-2 (Dao and Gu, arXiv 2405.21060).
struct LinearScan {
  int64_t tokens = 1;
  int64_t heads = 1;
  int64_t key_heads = 1;  // divides `heads`
  int64_t key_width = 1;
  int64_t value_width = 1;
  int64_t decay_width = 1;               // 1 or key_width
  const float* query = nullptr;          // [batch, tokens, key_heads, key_width]
  const float* key = nullptr;            // likewise
  const float* value = nullptr;          // [batch, tokens, heads, value_width]
  const float* log_decay = nullptr;      // [batch, tokens, heads, decay_width]
  const float* beta = nullptr;           // [batch, tokens, heads], or null
  const float* initial_state = nullptr;  // [batch, heads, key_width, value_width]; null is zeros
};

struct LinearScanResults {
  float* output;
  float* final_state;
  float* errors;  // like `value`; written only with beta
};

// The first two are given. Those of query and key have `heads` heads, which the caller adds up.
struct LinearScanGradients {
  const float* output;
  const float* final_state;
  float* query;
  float* key;
  float* value;
  float* log_decay;
  float* beta;
  float* initial_state;
};

// `range` counts through the heads of all samples.
MILLRACE_KERNEL(linear_scan_forward,
                void(const LinearScan& scan, const LinearScanResults& results, WorkRange range));
MILLRACE_KERNEL(linear_scan_backward, void(const LinearScan& scan, const float* errors,
                                           const LinearScanGradients& gradients, WorkRange range));

// Each channel has a state s of `width` numbers, which starts at zero. For each token:
//
//   s      = exp(step * rate) * s + value * key
//   output = s . query
//
// This is Mamba's scan (Gu and Dao, arXiv 2312.00752).
struct SelectiveScan {
  int64_t batch = 1;
  int64_t tokens = 1;
  int64_t channels = 1;
  int64_t width = 1;
  const float* query = nullptr;  // [batch, tokens, width]
  const float* key = nullptr;    // likewise
  const float* value = nullptr;  // [batch, tokens, channels]
  const float* step = nullptr;   // likewise
  const float* rate = nullptr;   // [width, channels]
};

// The first two are given. A range adds its terms to those of query, key and rate.
struct SelectiveScanGradients {
  const float* output;
  const float* final_state;
  float* query;
  float* key;
  float* value;
  float* step;
  float* rate;
};

// `range` counts through the channels. `final_state` is [batch, width, channels].
MILLRACE_KERNEL(selective_scan_forward, void(const SelectiveScan& scan, float* output,
                                             float* final_state, WorkRange range));
MILLRACE_KERNEL(selective_scan_backward,
                void(const SelectiveScan& scan, const SelectiveScanGradients& gradients,
                     WorkRange range));

}  // namespace millrace::kernels
