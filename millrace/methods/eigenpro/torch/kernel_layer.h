// A kernel machine as a layer: f(x) = sum over centres z_i of k(x, z_i) weight_i. The centres are
// the training samples.
//
// Its weight gradient is the gradient in the kernel's Hilbert space, which is the output gradient G
// of a batch X in the rows of the batch's own centres. A preconditioner subtracts F F^T K(S, X) G
// from the rows of a subsample S. Tensor parallelism divides the centres and their weights; a step
// then all-reduces f(X) and K(S, X) G.
#pragma once

#include <ATen/core/Tensor.h>

#include <cstdint>
#include <functional>
#include <string>
#include <vector>

#include "millrace/methods/eigenpro/torch/radial_kernel.h"
#include "millrace/model/layer.h"

namespace millrace::internal {

struct KernelMachine {
  at::Tensor centres;  // [n, features], contiguous, in the model's dtype
  RadialKernel kernel;
  int64_t outputs = 1;
  std::vector<int64_t> subsample{};  // S: ascending rows of `centres`; empty: no preconditioner
  // F, [size of S, any], in the model's dtype. Only backward passes call it, from any thread.
  std::function<at::Tensor()> factor{};
};

// It must be the model's first layer. Its backward throws Error(kInvalidArgument) for a sample that
// is not a centre.
LayerPtr kernel_layer(std::string name, KernelMachine machine);

}  // namespace millrace::internal
