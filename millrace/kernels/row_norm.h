// Layer normalization and RMS normalization of contiguous rows, and sums over rows.
#pragma once

#include <cstdint>

#include "millrace/kernels/kernel.h"
#include "millrace/kernels/threads.h"

namespace millrace::kernels {

struct RowNorm {
  int64_t rows = 0;
  int64_t width = 0;
  const float* input = nullptr;
  const float* weight = nullptr;  // may be null
  // Per row. The forward pass writes them.
  float* means = nullptr;  // null for RMS normalization
  float* inverse_deviations = nullptr;
};

// `bias` may be null.
MILLRACE_KERNEL(row_norm_forward, void(const RowNorm& norm, const float* bias, float epsilon,
                                       float* output, WorkRange rows));
MILLRACE_KERNEL(row_norm_backward, void(const RowNorm& norm, const float* gradient,
                                        float* input_gradient, WorkRange rows));
// Either result may be null. That of the bias is the sum of the rows, and needs only `norm`'s
// sizes.
MILLRACE_KERNEL(row_norm_weight_gradients,
                void(const RowNorm& norm, const float* gradient, float* of_weight, float* of_bias,
                     WorkRange columns));

}  // namespace millrace::kernels
