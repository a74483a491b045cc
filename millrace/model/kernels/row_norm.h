// Layer normalization and RMS normalization of contiguous rows, and sums over rows.
#pragma once

#include <cstdint>

#include "millrace/model/kernels/float_format.h"
#include "millrace/model/kernels/kernel.h"
#include "millrace/model/kernels/threads.h"

namespace millrace::kernels {

struct RowNorm {
  int64_t rows = 0;
  int64_t width = 0;
  const void* input = nullptr;
  const float* weight = nullptr;  // may be null
  // Per row. The forward pass writes them.
  float* means = nullptr;  // null for RMS normalization
  float* inverse_deviations = nullptr;
  FloatFormat format = FloatFormat::kFloat32;  // of the input, the output and their gradients
};

// `bias` may be null.
MILLRACE_KERNEL(row_norm_forward, void(const RowNorm& norm, const float* bias, float epsilon,
                                       void* output, WorkRange rows));
MILLRACE_KERNEL(row_norm_backward, void(const RowNorm& norm, const void* gradient,
                                        void* input_gradient, WorkRange rows));
// Only for float32. Either result may be null. That of the bias is the sum of the rows, and needs
// only `norm`'s sizes.
MILLRACE_KERNEL(row_norm_weight_gradients,
                void(const RowNorm& norm, const float* gradient, float* of_weight, float* of_bias,
                     WorkRange columns));

}  // namespace millrace::kernels
