// What other code needs of the operators of converted graphs. Private to `model`.
#pragma once

#include <ATen/core/Tensor.h>

#include <string>

#include "millrace/model/kernels/philox.h"
#include "millrace/model/ops/tape.h"

namespace millrace::internal {

// Describes what millrace::uniform draws for these arguments. Throws c10::Error if they are wrong.
kernels::UniformDraws uniform_draws(at::IntArrayRef size, int64_t batch_dim, int64_t site,
                                    const at::Tensor& key);
// Computes millrace::uniform on any device.
at::Tensor uniform_on(at::Device device, at::IntArrayRef size, int64_t batch_dim, int64_t site,
                      const at::Tensor& key);

// The arguments of millrace::rnn.
struct RecurrentCall {
  std::string mode;
  at::Tensor input;
  Tensors state;
  Tensors weights;
  bool has_biases = false;
  bool bidirectional = false;

  Tensors operands() const;  // the input, the state and the weights
  Tensors forward() const;
  Tape record() const;  // of the operands
};

}  // namespace millrace::internal
