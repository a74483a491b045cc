// AccumAdam: Adam for small batches, whose second moment is noisy. Every update moves the weights
// by moments that know its own gradient, but the moments that are kept change only every k updates
// (`accumulate`), by the mean gradient of those. With t the updates that the parameter has had,
// this one included, for each element:
//   M = m + (1 - beta1) g,  V = v + (1 - beta2) g g,  c = ceil(t / k),
//   delta = -(lr / (1 - beta1^c)) M / (sqrt(V) / sqrt(1 - beta2^c) + epsilon),
//   accumulated += g / k,  and after every k-th update, a being accumulated:
//   m <- beta1 (m + (1 - beta1) a),  v <- beta2 (v + (1 - beta2) a a),  a <- 0.
// k = 1 is adam bit for bit. Weight decay is added to g, as in adam.
//
// Source: Wang et al., "From Promise to Practice: Realizing High-performance Decentralized
// Training", arXiv:2410.11998, and its public code.
#include <cmath>
#include <utility>

#include "millrace/model/optim/internal/adam.h"

namespace millrace::builtin_optimizers {
namespace {

// `target` may equal `current`, so only the other pointers are declared free of aliases.
template <typename T>
void accum_adam_kernel(const T* current, T* target, T* __restrict gradient, const T* __restrict m,
                       const T* __restrict v, T* __restrict accumulated, int64_t count,
                       T accumulate, const internal::AdamFactors<T> f) {
  for (int64_t i = 0; i < count; ++i) {
    const T w = current[i];
    const T g = gradient[i] / f.samples * f.clip + f.gradient_decay * w;
    gradient[i] = 0;
    accumulated[i] += g / accumulate;
    const T first = m[i] + f.rest1 * g;
    const T second = v[i] + f.rest2 * g * g;
    const T scaled = first / (std::sqrt(second) / f.root_correction2 + f.epsilon);
    const T delta = -(f.step_size * scaled);
    target[i] = f.kept * w + delta;
  }
}

template <typename T>
void update_moments(T* __restrict m, T* __restrict v, T* __restrict accumulated, int64_t count,
                    const internal::AdamFactors<T> f) {
  for (int64_t i = 0; i < count; ++i) {
    const T a = accumulated[i];
    accumulated[i] = 0;
    m[i] = f.beta1 * (m[i] + f.rest1 * a);
    v[i] = f.beta2 * (v[i] + f.rest2 * a * a);
  }
}

class AccumAdam final : public internal::AdamBase {
 public:
  AccumAdam(const TrainConfig& config, FlatLayout layout)
      : AdamBase(config, std::move(layout), internal::AdamDecay::kInGradient),
        accumulate_(config.accumulate.value()),
        accumulated_(add_state("accumulated")) {}

 private:
  void update_parameter(const ParameterUpdate<float>& parameter) override { step(parameter); }
  void update_parameter(const ParameterUpdate<double>& parameter) override { step(parameter); }

  at::Tensor delta_on_device(const DeviceUpdate& range) override {
    const internal::AdamFactors<double> f = factors_at(std::ceil(range.age / accumulate_), range);
    const at::Tensor& g = range.decayed_gradient(f.gradient_decay);
    const at::Tensor m = range.part_of(first_moment());
    const at::Tensor v = range.part_of(second_moment());
    const at::Tensor a = range.part_of(accumulated_).add_(g.div(accumulate_));
    at::Tensor delta = delta_of(m.add(g, f.rest1), v.addcmul(g, g, f.rest2), f);
    if (std::fmod(range.age, accumulate_) == 0) {
      m.add_(a, f.rest1).mul_(f.beta1);
      v.addcmul_(a, a, f.rest2).mul_(f.beta2);
      a.zero_();
    }
    return delta;
  }

  template <typename T>
  void step(const ParameterUpdate<T>& p) {
    const internal::AdamFactors<T> f = factors_at(std::ceil(p.age / accumulate_), p);
    T* m = p.part_of(first_moment());
    T* v = p.part_of(second_moment());
    T* accumulated = p.part_of(accumulated_);
    accum_adam_kernel<T>(p.current, p.target, p.gradient, m, v, accumulated, p.count,
                         static_cast<T>(accumulate_), f);
    if (std::fmod(p.age, accumulate_) == 0) {
      update_moments<T>(m, v, accumulated, p.count, f);
    }
  }

  double accumulate_;
  at::Tensor accumulated_;
};

}  // namespace

std::unique_ptr<Optimizer> accum_adam(const TrainConfig& config, FlatLayout layout) {
  return std::make_unique<AccumAdam>(config, std::move(layout));
}

}  // namespace millrace::builtin_optimizers
