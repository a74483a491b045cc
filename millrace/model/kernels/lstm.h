// A stack of LSTM layers, forward and backward, after Appleyard, Kocisky and Blunsom, "Optimizing
// Performance of Recurrent Neural Networks on GPUs", 2016. Each of the paper's optimizations is an
// option. Threads take the place of its streams, and packing that of its transposition. The
// backward pass is reconstructed as the mirror image of the forward pass.
//
// Shapes: T steps, B samples, E inputs, N hidden units; all are positive. Arrays are contiguous,
// and the gates are in the order input, forget, cell, output.
#pragma once

#include <cstdint>
#include <vector>

#include "millrace/model/kernels/kernel.h"
#include "millrace/model/kernels/threads.h"

namespace millrace::kernels {

// The defaults are the fastest setting for one thread. The two options that add threads do not
// change a result's bits.
struct LstmOptions {
  static constexpr int64_t kAllSteps = INT64_MAX;

  bool stack_gates = true;             // one product for the four gates
  bool input_thread = false;           // input products run beside the recurrence
  bool fuse_pointwise = true;          // one pass per step
  bool pack_weights = true;            // once per pass, not once per product
  int64_t input_steps = kAllSteps;     // per input product
  int64_t wavefront_threads = 1;       // a layer runs `input_steps` behind the one before
  bool batch_weight_gradients = true;  // one product over all steps

  static LstmOptions baseline() { return {false, false, false, false, 1, 1, false}; }
  bool operator==(const LstmOptions&) const = default;
};

// What the backward pass reads and writes. Each has the shape of its value.
struct LstmGradients {
  const float* states = nullptr;       // given, or the next layer's `input`
  const float* states_mask = nullptr;  // multiplies `states`; null is one
  const float* final_state = nullptr;  // given; null is zero
  const float* final_cell = nullptr;   // likewise
  float* gates = nullptr;              // before their activations
  // Null if not needed.
  float* input = nullptr;
  float* initial_state = nullptr;
  float* initial_cell = nullptr;
  // Sums, which lstm_weight_gradients() adds to.
  float* weight_input = nullptr;
  float* weight_hidden = nullptr;
  float* bias = nullptr;  // may be null
};

struct LstmLayer {
  int64_t inputs = 0;
  int64_t hidden = 0;
  const float* weight_input = nullptr;   // [4 N, E]
  const float* weight_hidden = nullptr;  // [4 N, N]
  const float* bias = nullptr;           // [4 N]; null is zero
  // [T, B, E]: given, or the previous layer's `states`. If it is null, `gates` already holds its
  // product with `weight_input`, plus the bias.
  const float* input = nullptr;
  const float* input_mask = nullptr;     // [T, B, E], of dropout; null is one
  const float* initial_state = nullptr;  // [B, N]; null is zero
  const float* initial_cell = nullptr;   // likewise
  // The forward pass writes these.
  float* masked_input = nullptr;  // [T, B, E]; only with `input_mask`
  float* gates = nullptr;         // [T, B, 4 N], activated
  float* cells = nullptr;         // [T, B, N]
  float* states = nullptr;        // [T, B, N]; the layer's output
  LstmGradients gradients = {};
};

struct Lstm {
  int64_t steps = 0;
  int64_t batch = 0;
  std::vector<LstmLayer> layers = {};
  LstmOptions options = {};
  InstructionSet set = instruction_sets().back();
  Threads threads = {};  // those that the options ask for, or else they divide each product
  bool uses_matrix_unit = false;  // for large products with weights that are not kept packed
};

// Each needs the results of the one before, and returns the number of its matrix products.
int64_t lstm_forward(const Lstm& lstm);
int64_t lstm_backward(const Lstm& lstm);  // does not read `states`
int64_t lstm_weight_gradients(const Lstm& lstm);

}  // namespace millrace::kernels
