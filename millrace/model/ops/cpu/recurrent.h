// Converted LSTM and GRU layers on Millrace's kernels. Private to `model`.
//
// A forward pass writes its activations into one tensor, from which the backward pass starts.
#pragma once

#include <string>

#include "millrace/model/ir/operator_table.h"

namespace millrace::internal {

// The arguments that millrace::rnn and millrace::rnn_backward share.
struct RnnArguments {
  explicit RnnArguments(const KernelCall& call);

  int64_t hidden() const { return state[0].size(2); }
  bool has_biases() const { return weights_per_direction == 4; }
  // In the order of torch.nn: of the input, of the state, and their two biases.
  const at::Tensor& weight(int64_t direction, int64_t index) const {
    return weights[direction * weights_per_direction + index];
  }

  const LayerContext& context;
  std::string mode;
  at::Tensor input;
  Tensors state;
  Tensors weights;
  int64_t weights_per_direction;
  int64_t directions;
};

// What one direction gives in a forward pass, or in a backward pass.
struct RnnDirection {
  at::Tensor sequence;  // the output, or the input's gradient
  Tensors state;        // the final one, or the initial one's gradient
  Tensors weights{};    // gradients
};

// One kind of layer. `activations` is a vector of floats, and `given` are the gradients of the
// whole layer's output and final state.
struct RnnKernel {
  const char* mode;
  int64_t gates;
  int64_t states;
  int64_t (*activation_elements)(const RnnArguments& rnn);
  RnnDirection (*forward)(const RnnArguments& rnn, int64_t direction,
                          const at::Tensor& activations);
  RnnDirection (*backward)(const RnnArguments& rnn, int64_t direction,
                           const at::Tensor& activations, const Tensors& given);
};
extern const RnnKernel kLstmKernel;
extern const RnnKernel kGruKernel;

// Whether the functions below take the arguments of this millrace::rnn, or millrace::rnn_backward.
bool accepts_rnn(const KernelCall& call);
bool accepts_rnn_backward(const KernelCall& call);

// Returns the operator's results, followed by the activations.
Tensors cpu_rnn_with_activations(const KernelCall& call);
// Repeats the forward pass if `activations` is undefined.
Tensors cpu_rnn_backward(const KernelCall& call, at::Tensor activations);

}  // namespace millrace::internal
