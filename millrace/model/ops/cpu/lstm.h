// The recurrence of the builtin `lstm` layer on Millrace's kernel. Private to `model`.
//
// Tensors are contiguous, and time comes first: `gates` is [T, B, 4 N], and the others [T, B, N].
#pragma once

#include <ATen/core/Tensor.h>

#include "millrace/core/cpu_kernels.h"

namespace millrace::internal {

// Whether the two functions below apply. They do not to a tensor-parallel shard.
bool has_cpu_lstm(CpuKernels choice, const at::Tensor& gates, const at::Tensor& weight_hidden);

// `gates` holds the input's product and the bias, and is activated in place.
void cpu_lstm_recurrence(const at::Tensor& gates, const at::Tensor& weight_hidden,
                         const at::Tensor& cells, const at::Tensor& states);

// Writes `gate_gradients`.
void cpu_lstm_recurrence_backward(const at::Tensor& gates, const at::Tensor& weight_hidden,
                                  const at::Tensor& cells, const at::Tensor& state_gradients,
                                  const at::Tensor& gate_gradients);

}  // namespace millrace::internal
