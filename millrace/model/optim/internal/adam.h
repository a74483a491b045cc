// The moments and bias corrections shared by adam, adamw, accum-adam and muon.
#pragma once

#include <cmath>
#include <memory>
#include <utility>

#include "millrace/model/optim/optimizer.h"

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

// Compile derived classes with -fno-math-errno, or their square roots are not vectorized.
class AdamBase : public Optimizer {
 protected:
  AdamBase(const TrainConfig& config, FlatLayout layout, AdamDecay decay)
      : Optimizer(config, std::move(layout)),
        decay_(decay),
        m_(add_state("m")),
        v_(add_state("v")) {
    count_updates();
  }

  template <typename T>
  AdamFactors<T> factors_at(double t, const ParameterUpdate<T>& p) const {
    return factors_at(t, p.settings, p.samples, p.clip, p.kept);
  }
  AdamFactors<double> factors_at(double t, const DeviceUpdate& range) const {
    return factors_at(t, range.settings, 1.0, 1.0, 1.0);
  }

  // The delta for the moments `m` and `v`, without decoupled weight decay.
  static at::Tensor delta_of(const at::Tensor& m, const at::Tensor& v,
                             const AdamFactors<double>& f) {
    return m.div(v.sqrt().div_(f.root_correction2).add_(f.epsilon)).mul_(-f.step_size);
  }

  const at::Tensor& first_moment() const { return m_; }
  const at::Tensor& second_moment() const { return v_; }

 private:
  template <typename T>
  AdamFactors<T> factors_at(double t, const Hyperparameters& s, T samples, T clip, T kept) const {
    const bool in_gradient = decay_ == AdamDecay::kInGradient;
    return {.samples = samples,
            .clip = clip,
            .beta1 = static_cast<T>(s.beta1),
            .rest1 = static_cast<T>(1 - s.beta1),
            .beta2 = static_cast<T>(s.beta2),
            .rest2 = static_cast<T>(1 - s.beta2),
            .root_correction2 = static_cast<T>(std::sqrt(1 - std::pow(s.beta2, t))),
            .epsilon = static_cast<T>(s.epsilon),
            .step_size = static_cast<T>(s.lr / (1 - std::pow(s.beta1, t))),
            .gradient_decay = static_cast<T>(in_gradient ? s.weight_decay : 0),
            .weight_lr = static_cast<T>(in_gradient ? 0 : s.lr * s.weight_decay),
            .kept = kept};
  }

  AdamDecay decay_;
  at::Tensor m_;
  at::Tensor v_;
};

// With t the number of updates of the parameter including this one, for each element:
//   m = beta1 m + (1 - beta1) g,  v = beta2 v + (1 - beta2) g g,
//   delta = -(lr / (1 - beta1^t)) m / (sqrt(v) / sqrt(1 - beta2^t) + epsilon),
// and for kOfWeights also delta -= lr weight_decay w.
class Adam : public AdamBase {
 public:
  Adam(const TrainConfig& config, FlatLayout layout, AdamDecay decay)
      : AdamBase(config, std::move(layout), decay) {
    fuse_on_devices([this, decay](const FusedUpdate& call) { run_fused(call, decay); });
  }

 private:
  void run_fused(const FusedUpdate& call, AdamDecay decay) const;
  void update_parameter(const ParameterUpdate<float>& parameter) final;
  void update_parameter(const ParameterUpdate<double>& parameter) final;
  at::Tensor delta_on_device(const DeviceUpdate& range) final;
  template <typename T>
  void step(const ParameterUpdate<T>& p);
};

}  // namespace millrace::internal
