// RMSprop, as in PyTorch: the gradient is divided by the root of its running mean square.
//   g = gradient_sum / samples x clip + weight_decay w,  s = alpha s + (1 - alpha) g g,
//   d = g / (sqrt(s) + epsilon),  w -= lr d.
// Centered: a += (1 - alpha) (g - a), and the variance s - a a replaces s under the root.
// With momentum: v = momentum v + d, and v replaces d.
#include <algorithm>
#include <cmath>
#include <utility>

#include "millrace/model/optim/optimizer.h"

namespace millrace::builtin_optimizers {
namespace {

// `target` may equal `current`, so only the other pointers are declared free of aliases.
template <bool kMomentum, bool kCentered, typename T>
void rmsprop_kernel(const ParameterUpdate<T> p, T* __restrict gradient, T* __restrict square_avg,
                    T* __restrict velocity, T* __restrict grad_avg) {
  const T lr = static_cast<T>(p.settings.lr);
  const T alpha = static_cast<T>(p.settings.alpha);
  const T rest = static_cast<T>(1 - p.settings.alpha);
  const T epsilon = static_cast<T>(p.settings.epsilon);
  const T momentum = static_cast<T>(p.settings.momentum);
  const T weight_decay = static_cast<T>(p.settings.weight_decay);
  for (int64_t i = 0; i < p.count; ++i) {
    const T w = p.current[i];
    const T g = gradient[i] / p.samples * p.clip + weight_decay * w;
    gradient[i] = 0;
    T square = alpha * square_avg[i] + rest * g * g;
    square_avg[i] = square;
    if constexpr (kCentered) {
      const T mean = grad_avg[i] + rest * (g - grad_avg[i]);
      grad_avg[i] = mean;
      // Rounding can make the variance of a constant gradient negative.
      square = std::max(square - mean * mean, T{0});
    }
    T direction = g / (std::sqrt(square) + epsilon);
    if constexpr (kMomentum) {
      direction += momentum * velocity[i];
      velocity[i] = direction;
    }
    const T delta = -lr * direction;
    p.target[i] = p.kept * w + delta;
  }
}

class Rmsprop final : public Optimizer {
 public:
  Rmsprop(const TrainConfig& config, FlatLayout layout)
      : Optimizer(config, std::move(layout)),
        square_avg_(add_state("square_avg")),
        velocity_(add_state_if("velocity", "momentum",
                               [](const Hyperparameters& s) { return s.momentum != 0; })),
        grad_avg_(add_state_if("grad_avg", "centered",
                               [](const Hyperparameters& s) { return s.centered; })) {}

 private:
  void update_parameter(const ParameterUpdate<float>& parameter) override { step(parameter); }
  void update_parameter(const ParameterUpdate<double>& parameter) override { step(parameter); }

  at::Tensor delta_on_device(const DeviceUpdate& range) override {
    const Hyperparameters& s = range.settings;
    const at::Tensor& g = range.decayed_gradient(s.weight_decay);
    at::Tensor square = range.part_of(square_avg_).mul_(s.alpha).addcmul_(g, g, 1 - s.alpha);
    if (s.centered) {
      const at::Tensor mean = range.part_of(grad_avg_);
      mean.add_(g.sub(mean), 1 - s.alpha);
      square = square.addcmul(mean, mean, -1).clamp_min_(0);
    }
    at::Tensor direction = g.div_(square.sqrt().add_(s.epsilon));
    if (s.momentum != 0) {
      direction = range.part_of(velocity_).mul_(s.momentum).add_(direction);
    }
    return direction.mul(-s.lr);
  }

  template <typename T>
  void step(const ParameterUpdate<T>& p) {
    const bool centered = p.settings.centered;
    const auto kernel =
        p.settings.momentum != 0
            ? (centered ? &rmsprop_kernel<true, true, T> : &rmsprop_kernel<true, false, T>)
            : (centered ? &rmsprop_kernel<false, true, T> : &rmsprop_kernel<false, false, T>);
    kernel(p, p.gradient, p.part_of(square_avg_), p.part_of(velocity_), p.part_of(grad_avg_));
  }

  at::Tensor square_avg_;
  at::Tensor velocity_;
  at::Tensor grad_avg_;
};

}  // namespace

std::unique_ptr<Optimizer> rmsprop(const TrainConfig& config, FlatLayout layout) {
  return std::make_unique<Rmsprop>(config, std::move(layout));
}

}  // namespace millrace::builtin_optimizers
