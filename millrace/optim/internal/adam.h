// The update loop, moments and bias corrections shared by adam, adamw and accum-adam.
#pragma once

#include <cmath>
#include <memory>
#include <utility>

#include "millrace/base/error.h"
#include "millrace/optim/optimizer.h"

namespace millrace::internal {

enum class AdamDecay {
  kInGradient,  // g += weight_decay w, before the moments
  kOfWeights,   // w -= lr weight_decay w, decoupled from the moments
};

// The scalars of one update, rounded to the element type. t is the bias correction's step count.
template <typename T>
struct AdamFactors {
  T samples;
  T clip;
  T beta1;
  T rest1;  // 1 - beta1
  T beta2;
  T rest2;
  T root_correction2;  // sqrt(1 - beta2^t)
  T epsilon;
  T step_size;       // lr / (1 - beta1^t)
  T gradient_decay;  // weight_decay for kInGradient, else 0
  T weight_lr;       // lr weight_decay for kOfWeights, else 0
  T kept;            // 1, or 0 to write only the delta
};

// One parameter's range of the flat buffers. `target` may equal `current`.
template <typename T>
struct AdamRange {
  const T* current;
  T* target;
  T* gradient;
  T* m;
  T* v;
  int64_t offset;
  int64_t count;
};

// Calls Derived::update_parameter(range, age, factors) for each parameter. `age` is the number of
// updates of that parameter including this one; parameters of one stage may differ in it.
// Compile derived classes with -fno-math-errno, or their square roots are not vectorized.
template <typename Derived>
class AdamBase : public Optimizer {
 public:
  void update(const at::Tensor& current, at::Tensor& target, at::Tensor& gradient_sum,
              const UpdateFactors& factors) final {
    MILLRACE_CHECK(factors.samples > 0, "an optimizer step requires a positive sample count");
    MILLRACE_CHECK(current.numel() == target.numel() && current.numel() == gradient_sum.numel());
    Derived& self = static_cast<Derived&>(*this);
    for (std::size_t p = 0; p < layout().offsets.size(); ++p) {
      double& age = updates().template data_ptr<double>()[p];
      age += 1;
      if (layout().dtype == at::kDouble) {
        self.update_parameter(range_of<double>(p, current, target, gradient_sum), age, factors);
      } else {
        self.update_parameter(range_of<float>(p, current, target, gradient_sum), age, factors);
      }
    }
  }

 protected:
  AdamBase(TrainConfig config, FlatLayout layout, AdamDecay decay)
      : Optimizer(std::move(layout)), config_(std::move(config)), decay_(decay) {
    m_ = add_state("m");
    v_ = add_state("v");
    count_updates();
  }

  template <typename T>
  AdamFactors<T> factors_at(double t, const UpdateFactors& factors) const {
    const double beta1 = config_.beta1.value();
    const double beta2 = config_.beta2.value();
    const double weight_decay = config_.weight_decay.value();
    const bool in_gradient = decay_ == AdamDecay::kInGradient;
    return {.samples = static_cast<T>(factors.samples),
            .clip = static_cast<T>(factors.clip),
            .beta1 = static_cast<T>(beta1),
            .rest1 = static_cast<T>(1 - beta1),
            .beta2 = static_cast<T>(beta2),
            .rest2 = static_cast<T>(1 - beta2),
            .root_correction2 = static_cast<T>(std::sqrt(1 - std::pow(beta2, t))),
            .epsilon = static_cast<T>(config_.epsilon.value()),
            .step_size = static_cast<T>(factors.lr / (1 - std::pow(beta1, t))),
            .gradient_decay = static_cast<T>(in_gradient ? weight_decay : 0),
            .weight_lr = static_cast<T>(in_gradient ? 0 : factors.lr * weight_decay),
            .kept = static_cast<T>(factors.delta_only ? 0 : 1)};
  }

 private:
  template <typename T>
  AdamRange<T> range_of(std::size_t index, const at::Tensor& current, at::Tensor& target,
                        at::Tensor& gradient_sum) const {
    const int64_t offset = layout().offsets[index];
    return {.current = current.data_ptr<T>() + offset,
            .target = target.data_ptr<T>() + offset,
            .gradient = gradient_sum.data_ptr<T>() + offset,
            .m = m_.data_ptr<T>() + offset,
            .v = v_.data_ptr<T>() + offset,
            .offset = offset,
            .count = range_end(index) - offset};
  }

  TrainConfig config_;
  AdamDecay decay_;
  at::Tensor m_;
  at::Tensor v_;
};

// With t the number of updates of the parameter including this one, for each element:
//   m = beta1 m + (1 - beta1) g,  v = beta2 v + (1 - beta2) g g,
//   delta = -(lr / (1 - beta1^t)) m / (sqrt(v) / sqrt(1 - beta2^t) + epsilon),
// and for kOfWeights also delta -= lr weight_decay w.
std::unique_ptr<Optimizer> make_adam(const TrainConfig& config, FlatLayout layout, AdamDecay decay);

}  // namespace millrace::internal
