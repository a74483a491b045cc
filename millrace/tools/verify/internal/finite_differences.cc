#include "millrace/tools/verify/internal/finite_differences.h"

#include <ATen/CPUGeneratorImpl.h>
#include <ATen/ops/randn.h>

#include <algorithm>
#include <array>
#include <cmath>
#include <limits>

namespace millrace::internal {
namespace {

constexpr int kDirections = 3;
// Relative to the argument's size. The second is tried if the first is too rough or finds an error.
constexpr std::array<double, 2> kStepSizes = {1e-6, 1e-7};
constexpr double kJitter = 0.01;
// An output element is left out if its one-sided differences disagree by more than this.
constexpr double kKinkThreshold = kFiniteDifferenceTolerance / 10;
// The largest share of the changing output elements that may be left out.
constexpr double kMostKinks = 0.25;
// The rounding error of a forward pass, relative to its largest output.
constexpr double kForwardRounding = 100 * std::numeric_limits<double>::epsilon();

double norm_of(const at::Tensor& tensor) { return std::sqrt(tensor.square().sum().item<double>()); }

double rms_of(const at::Tensor& tensor) {
  return norm_of(tensor) / std::sqrt(static_cast<double>(tensor.numel()));
}

double typical_size(const at::Tensor& tensor) {
  const double rms = rms_of(tensor);
  return rms > 0 ? rms : 1;
}

}  // namespace

FiniteDifferences::FiniteDifferences(uint64_t seed)
    : generator_(at::detail::createCPUGenerator(seed)) {}

at::Tensor FiniteDifferences::normal(at::IntArrayRef sizes) {
  return at::randn(sizes, generator_, at::TensorOptions().dtype(at::kDouble));
}

at::Tensor FiniteDifferences::generic_point(const at::Tensor& tensor) {
  if (tensor.scalar_type() != at::kDouble) {
    return tensor;
  }
  const at::Tensor noise = normal(tensor.sizes()).mul_(kJitter);
  const at::Tensor for_zeros = noise.abs().mul_(typical_size(tensor)).mul_(tensor.eq(0));
  return noise.add(1).mul_(tensor).add_(for_zeros);
}

std::optional<FiniteDifferences::Probe> FiniteDifferences::probe(
    const DifferentiableFunction& function, const Tensors& point, std::size_t argument,
    const at::Tensor& direction, double step) {
  const auto forward_at = [&](double offset) {
    Tensors moved = point;
    moved[argument] = point[argument].add(direction, offset);
    return function.forward(moved);
  };
  const Tensors above = forward_at(step);
  const Tensors below = forward_at(-step);
  const Tensors middle = function.forward(point);

  Probe result;
  Tensors signs(middle.size());
  double numeric = 0;
  for (std::size_t k = 0; k < middle.size(); ++k) {
    if (!middle[k].defined()) {
      continue;
    }
    if (middle[k].scalar_type() != at::kDouble || middle[k].numel() == 0) {
      return std::nullopt;
    }
    const at::Tensor slope = above[k].sub(below[k]).div_(2 * step);
    const at::Tensor gap = above[k].add(below[k]).sub_(middle[k], 2).abs_().div_(2 * step);
    const double rounding = kForwardRounding * middle[k].abs().max().item<double>() / step;
    const at::Tensor kinks =
        gap.gt(slope.abs().add_(rms_of(slope)).mul_(kKinkThreshold).add_(rounding));
    if (!std::isfinite(norm_of(gap)) ||
        kinks.sum().item<double>() > kMostKinks * slope.ne(0).sum().item<double>()) {
      return std::nullopt;
    }
    signs[k] = normal(slope.sizes()).sign_().masked_fill_(kinks, 0);
    const at::Tensor terms = slope.mul(signs[k]);
    numeric += terms.sum().item<double>();
    const double norm = norm_of(terms);  // std::hypot would need glibc 2.35
    result.scale = std::sqrt(result.scale * result.scale + norm * norm);
    result.rounding += rounding * std::sqrt(static_cast<double>(slope.numel()));
  }

  const at::Tensor gradient = function.backward(point, signs).at(argument);
  double analytic = 0;
  if (gradient.defined()) {
    const at::Tensor terms = gradient.reshape(direction.sizes()).mul(direction);
    analytic = terms.sum().item<double>();
    result.scale = std::max(result.scale, norm_of(terms));
  }
  result.difference = std::abs(analytic - numeric);
  return result;
}

std::optional<double> FiniteDifferences::error(const DifferentiableFunction& function,
                                               const Tensors& point, std::size_t argument) {
  const at::Tensor& tensor = point[argument];
  std::optional<double> largest;
  for (int i = 0; i < kDirections && tensor.scalar_type() == at::kDouble; ++i) {
    const at::Tensor direction = normal(tensor.sizes()).mul_(typical_size(tensor));
    std::optional<double> least;
    double rounding = std::numeric_limits<double>::infinity();
    for (const double step : kStepSizes) {
      const std::optional<Probe> found = probe(function, point, argument, direction, step);
      if (!found) {
        continue;
      }
      // A smaller step must not excuse an error by its larger rounding.
      rounding = std::min(rounding, found->rounding);
      double relative =
          found->difference <= rounding ? 0 : (found->difference - rounding) / found->scale;
      if (!std::isfinite(relative)) {
        relative = std::numeric_limits<double>::infinity();
      }
      least = std::min(least.value_or(relative), relative);
      if (*least <= kFiniteDifferenceTolerance) {
        break;
      }
    }
    if (least) {
      largest = std::max(largest.value_or(0), *least);
    }
  }
  return largest;
}

}  // namespace millrace::internal
