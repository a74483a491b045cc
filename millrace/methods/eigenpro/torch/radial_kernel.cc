#include "millrace/methods/eigenpro/torch/radial_kernel.h"

#include <limits>

namespace millrace::internal {

at::Tensor squared_norms(const at::Tensor& points) { return points.square().sum(1); }

at::Tensor kernel_matrix(const RadialKernel& kernel, const at::Tensor& points,
                         const at::Tensor& centres, const at::Tensor& centre_norms) {
  // |x|^2 - 2xz + |z|^2 leaves a rounding error at x = z, which a square root magnifies, and which
  // depends on how the product is blocked. Subtracting a bound on it makes that distance 0.
  constexpr double kRoundings = 128;
  const double epsilon = points.scalar_type() == at::kDouble
                             ? std::numeric_limits<double>::epsilon()
                             : std::numeric_limits<float>::epsilon();
  const at::Tensor point_norms = squared_norms(points).mul_(1 - kRoundings * epsilon);
  const at::Tensor block = points.mul(-2).mm(centres.t());
  block.add_(centre_norms).add_(point_norms.unsqueeze(1)).clamp_min_(0);
  if (kernel.gaussian) {
    return block.mul_(-0.5 / (kernel.bandwidth * kernel.bandwidth)).exp_();
  }
  return block.sqrt_().mul_(-1 / kernel.bandwidth).exp_();
}

}  // namespace millrace::internal
