// The pointwise part of one time step of an LSTM. Arrays are contiguous: [batch, hidden], or
// [batch, 4 hidden] for the gates, in the order input, forget, cell, output.
#pragma once

#include <cstdint>

#include "millrace/model/kernels/kernel.h"

namespace millrace::kernels {

struct LstmCell {
  int64_t batch = 0;
  int64_t hidden = 0;
  bool fused = true;       // one pass over the arrays, or one per operation
  float* gates = nullptr;  // the forward pass activates them in place
  const float* previous_cell = nullptr;
  float* cell = nullptr;
};

struct LstmCellGradients {
  const float* state = nullptr;
  float* cell = nullptr;   // from later steps; replaced by that of the previous cell
  float* gates = nullptr;  // before their activations
};

MILLRACE_KERNEL(lstm_cell_forward, void(const LstmCell&, float* state));
MILLRACE_KERNEL(lstm_cell_backward, void(const LstmCell&, const LstmCellGradients&));
// out = x mask, element by element.
MILLRACE_KERNEL(lstm_mask, void(const float* x, const float* mask, int64_t count, float* out));
// Adds the rows of the gates' gradients, [rows, columns], to `sum`.
MILLRACE_KERNEL(lstm_bias_gradient,
                void(const float* gates, int64_t rows, int64_t columns, float* sum));

}  // namespace millrace::kernels
