// The recurrence of one direction of a GRU layer, for a range of its samples. Samples are
// independent, so threads can take ranges without ever waiting for each other.
//
// Shapes: T steps, B samples, N hidden units; all are positive. Arrays are contiguous and in the
// order of time, whatever the direction. The gates are in the order reset, update, new.
#pragma once

#include <cstdint>

#include "millrace/model/kernels/kernel.h"
#include "millrace/model/kernels/prepacked.h"

namespace millrace::kernels {

struct Gru {
  int64_t steps = 0;
  int64_t batch = 0;
  int64_t hidden = 0;
  bool is_reversed = false;
  // [T, B, 3 N]: the input's product with its bias, which the forward pass activates in place.
  float* gates = nullptr;
  // [T, B, N]: the state's product for the new gate, with its bias. The forward pass writes it.
  float* candidates = nullptr;
  // [T + 1, B, N]. The initial state is given: as the first, or as the last if it is reversed.
  float* states = nullptr;
};

struct GruGradients {
  const float* outputs = nullptr;  // [T, B, N], with `output_stride` between samples
  int64_t output_stride = 0;
  float* state = nullptr;          // [B, N]: of the final state, replaced by the initial state's
  float* input_product = nullptr;  // [T, B, 3 N], as the next
  float* state_product = nullptr;
};

// `weight` is the transposed hidden weight, [N, 3 N], and `bias` its bias or null.
MILLRACE_KERNEL(gru_forward, void(const Gru&, const PrepackedMatrix& weight, const float* bias,
                                  int64_t first_sample, int64_t samples));
// `weight` is the hidden weight, [3 N, N].
MILLRACE_KERNEL(gru_backward, void(const Gru&, const PrepackedMatrix& weight, const GruGradients&,
                                   int64_t first_sample, int64_t samples));

}  // namespace millrace::kernels
