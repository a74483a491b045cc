// SGD with momentum, as in PyTorch without dampening:
//   g = gradient_sum / samples x clip + weight_decay w,  v = momentum v + g,  w -= lr v.
// With Nesterov momentum, w -= lr (g + momentum v). Without momentum, w -= lr g and v is not kept.
#include <ATen/ops/_fused_sgd.h>

#include <utility>

#include "millrace/model/optim/internal/wide_loop.h"
#include "millrace/model/optim/optimizer.h"

namespace millrace::builtin_optimizers {
namespace {

enum class Momentum { kNone, kClassical, kNesterov };

// `target` may equal `current`, so only the other pointers are declared free of aliases.
template <Momentum kMomentum, typename T>
void sgd_kernel(const ParameterUpdate<T> p, T* __restrict gradient, T* __restrict velocity) {
  const T lr = static_cast<T>(p.settings.lr);
  const T momentum = static_cast<T>(p.settings.momentum);
  const T weight_decay = static_cast<T>(p.settings.weight_decay);
  for (int64_t i = 0; i < p.count; ++i) {
    const T w = p.current[i];
    const T g = gradient[i] / p.samples * p.clip + weight_decay * w;
    gradient[i] = 0;
    T direction = g;
    if constexpr (kMomentum != Momentum::kNone) {
      const T v = momentum * velocity[i] + g;
      velocity[i] = v;
      direction = kMomentum == Momentum::kNesterov ? g + momentum * v : v;
    }
    const T delta = -lr * direction;
    p.target[i] = p.kept * w + delta;
  }
}

class Sgd final : public Optimizer {
 public:
  Sgd(const TrainConfig& config, FlatLayout layout)
      : Optimizer(config, std::move(layout)),
        velocity_(add_state_if("velocity", "momentum",
                               [](const Hyperparameters& s) { return s.momentum != 0; })) {
    fuse_on_devices([this](const FusedUpdate& call) { run_fused(call); });
  }

 private:
  void update_parameter(const ParameterUpdate<float>& parameter) override { step(parameter); }
  void update_parameter(const ParameterUpdate<double>& parameter) override { step(parameter); }

  // The velocity starts at zero, so the first step needs no special case.
  void run_fused(const FusedUpdate& call) const {
    const Hyperparameters& s = call.settings;
    const Tensors velocities = s.momentum != 0 ? call.parts_of(velocity_) : Tensors();
    at::_fused_sgd_(call.weights, call.gradients, velocities, s.weight_decay, s.momentum, s.lr,
                    /*dampening=*/0.0, s.nesterov, /*maximize=*/false, /*is_first_step=*/false,
                    call.grad_scale, call.found_inf);
  }

  at::Tensor delta_on_device(const DeviceUpdate& range) override {
    const Hyperparameters& s = range.settings;
    at::Tensor direction = range.decayed_gradient(s.weight_decay);
    if (s.momentum != 0) {
      const at::Tensor velocity = range.part_of(velocity_).mul_(s.momentum).add_(direction);
      direction = s.nesterov ? direction.add(velocity, s.momentum) : velocity;
    }
    return direction.mul(-s.lr);
  }

  template <typename T>
  void step(const ParameterUpdate<T>& p) {
    T* velocity = p.part_of(velocity_);
    internal::run_wide_loop([&] {
      if (p.settings.momentum == 0) {
        sgd_kernel<Momentum::kNone>(p, p.gradient, velocity);
      } else if (p.settings.nesterov) {
        sgd_kernel<Momentum::kNesterov>(p, p.gradient, velocity);
      } else {
        sgd_kernel<Momentum::kClassical>(p, p.gradient, velocity);
      }
    });
  }

  at::Tensor velocity_;
};

}  // namespace

std::unique_ptr<Optimizer> sgd(const TrainConfig& config, FlatLayout layout) {
  return std::make_unique<Sgd>(config, std::move(layout));
}

}  // namespace millrace::builtin_optimizers
