// Kernels that depend only on the distance of two points, and are 1 at distance 0. Pure functions.
#pragma once

#include <ATen/core/Tensor.h>

namespace millrace::internal {

struct RadialKernel {
  bool gaussian = false;  // exp(-d^2 / 2 bandwidth^2); otherwise Laplacian, exp(-d / bandwidth)
  double bandwidth = 1;
};

// [rows] of `points` [rows, features].
at::Tensor squared_norms(const at::Tensor& points);

// [points, centres]. `centre_norms` is squared_norms(centres).
at::Tensor kernel_matrix(const RadialKernel& kernel, const at::Tensor& points,
                         const at::Tensor& centres, const at::Tensor& centre_norms);

}  // namespace millrace::internal
