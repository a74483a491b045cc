#include "millrace/model/optim/internal/adam.h"

#include <ATen/ops/_fused_adam.h>
#include <ATen/ops/_fused_adamw.h>
#include <ATen/ops/full.h>

#include <cmath>

#include "millrace/model/optim/internal/wide_loop.h"

namespace millrace::internal {
namespace {

// `target` may equal `current`, so only the other pointers are declared free of aliases.
template <typename T>
void adam_kernel(const T* current, T* target, T* __restrict gradient, T* __restrict m,
                 T* __restrict v, int64_t count, const AdamFactors<T> f) {
  for (int64_t i = 0; i < count; ++i) {
    const T w = current[i];
    const T g = gradient[i] / f.samples * f.clip + f.gradient_decay * w;
    gradient[i] = 0;
    m[i] = f.beta1 * m[i] + f.rest1 * g;
    v[i] = f.beta2 * v[i] + f.rest2 * g * g;
    const T scaled = m[i] / (std::sqrt(v[i]) / f.root_correction2 + f.epsilon);
    const T delta = -(f.step_size * scaled + f.weight_lr * w);
    target[i] = f.kept * w + delta;
  }
}

}  // namespace

template <typename T>
void Adam::step(const ParameterUpdate<T>& p) {
  T* m = p.part_of(first_moment());
  T* v = p.part_of(second_moment());
  const AdamFactors<T> factors = factors_at(p.age, p);
  run_wide_loop([&] { adam_kernel<T>(p.current, p.target, p.gradient, m, v, p.count, factors); });
}

void Adam::update_parameter(const ParameterUpdate<float>& parameter) { step(parameter); }
void Adam::update_parameter(const ParameterUpdate<double>& parameter) { step(parameter); }

void Adam::run_fused(const FusedUpdate& call, AdamDecay decay) const {
  const Hyperparameters& s = call.settings;
  const Tensors m = call.parts_of(first_moment());
  const Tensors v = call.parts_of(second_moment());
  const Tensors ages(m.size(), at::full({}, call.age, first_moment().options().dtype(at::kFloat)));
  if (decay == AdamDecay::kOfWeights) {
    at::_fused_adamw_(call.weights, call.gradients, m, v, {}, ages, s.lr, s.beta1, s.beta2,
                      s.weight_decay, s.epsilon, /*amsgrad=*/false, /*maximize=*/false,
                      call.grad_scale, call.found_inf);
  } else {
    at::_fused_adam_(call.weights, call.gradients, m, v, {}, ages, s.lr, s.beta1, s.beta2,
                     s.weight_decay, s.epsilon, /*amsgrad=*/false, /*maximize=*/false,
                     call.grad_scale, call.found_inf);
  }
}

at::Tensor Adam::delta_on_device(const DeviceUpdate& range) {
  const AdamFactors<double> f = factors_at(range.age, range);
  const at::Tensor& g = range.decayed_gradient(f.gradient_decay);
  const at::Tensor m = range.part_of(first_moment()).mul_(f.beta1).add_(g, f.rest1);
  const at::Tensor v = range.part_of(second_moment()).mul_(f.beta2).addcmul_(g, g, f.rest2);
  at::Tensor delta = delta_of(m, v, f);
  if (f.weight_lr != 0) {
    delta.sub_(range.current, f.weight_lr);
  }
  return delta;
}

}  // namespace millrace::internal
