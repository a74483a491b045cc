// Softmax cross-entropy of one row of logits, without a temporary.
#pragma once

#include <cstdint>

#include "millrace/model/kernels/kernel.h"

namespace millrace::kernels {

struct LogitRow {
  const float* logits = nullptr;
  int64_t classes = 0;
  int64_t target = 0;  // in [0, classes)
};

// What the gradient needs of the forward pass. The target is left out of the sum, so that a
// probability near 1 does not cancel.
struct SoftmaxSums {
  float top = 0;     // the largest logit
  float others = 0;  // the sum of exp(logit - top) over the other classes
};

struct RowLoss {
  double loss = 0;  // -log softmax(logits)[target]
  SoftmaxSums sums;
};

MILLRACE_KERNEL(cross_entropy_loss, RowLoss(const LogitRow& row));

// Writes the loss's gradient, times `scale`. `out` may be the logits.
MILLRACE_KERNEL(cross_entropy_gradient,
                void(const LogitRow& row, SoftmaxSums sums, double scale, float* out));

}  // namespace millrace::kernels
