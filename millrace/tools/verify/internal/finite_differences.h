// Compares a function's backward with central differences of its forward, in float64.
//
// For a random direction v and random signs u, the backward of u, multiplied with v, must equal u
// times (f(x + hv) - f(x - hv)) / 2h. A kink, as in ReLU or max-pooling, spoils the difference of
// an output element by half the gap between its two one-sided differences. Such elements get u = 0.
#pragma once

#include <ATen/core/Generator.h>

#include <cstdint>
#include <functional>
#include <optional>

#include "millrace/model/layer.h"

namespace millrace::internal {

// Relative to the typical size of the two products. A gradient that is wrong by 1% is 100 times
// further off.
constexpr double kFiniteDifferenceTolerance = 1e-4;

struct DifferentiableFunction {
  // The outputs, undefined where they have no gradient. At least one is defined.
  std::function<Tensors(const Tensors& point)> forward;
  // One gradient per argument, given one per output. An undefined one counts as zero.
  std::function<Tensors(const Tensors& point, const Tensors& gradients)> backward;
};

class FiniteDifferences {
 public:
  explicit FiniteDifferences(uint64_t seed);

  // `tensor`, moved at random by about 1%. Exact zeros and ties lie on kinks, and initial values of
  // zero or one hide missing terms. Signs are kept, and zeros become positive.
  at::Tensor generic_point(const at::Tensor& tensor);

  // The largest relative error of one argument's gradient over a few directions. Nothing if the
  // forward is too rough at this point for any of them.
  std::optional<double> error(const DifferentiableFunction& function, const Tensors& point,
                              std::size_t argument);

 private:
  struct Probe {
    double difference = 0;  // of the two products
    double scale = 0;       // their typical size
    double rounding = 0;    // what rounding errors may add to `difference`
  };
  std::optional<Probe> probe(const DifferentiableFunction& function, const Tensors& point,
                             std::size_t argument, const at::Tensor& direction, double step);
  at::Tensor normal(at::IntArrayRef sizes);

  at::Generator generator_;
};

}  // namespace millrace::internal
