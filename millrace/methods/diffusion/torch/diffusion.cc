#include "millrace/methods/diffusion/torch/diffusion.h"

#include <ATen/ops/cat.h>
#include <ATen/ops/empty.h>
#include <ATen/ops/zeros.h>

#include <cmath>
#include <numbers>

namespace millrace {
namespace {

class VelocityLoss final : public Loss {
 public:
  const char* kind() const override { return "velocity"; }
  bool runs_on_devices() const override { return half_sum_->runs_on_devices(); }

  void check(const TensorSpec& output, const TensorSpec& target) const override {
    half_sum_->check(output, target);
  }

  LossSums evaluate(const at::Tensor& output, const at::Tensor& target,
                    at::Tensor* gradient) const override {
    LossSums sums = half_sum_->evaluate(output, target, gradient);
    const double scale = 2.0 / static_cast<double>(output.size(1) * output.size(2));
    sums.loss *= scale;
    if (gradient != nullptr) {
      *gradient = gradient->mul(scale);
    }
    return sums;
  }

  LossSums evaluate_all(at::TensorList outputs, const at::Tensor& target,
                        Tensors* gradients) const override {
    LossSums sums = Loss::evaluate_all(outputs, target, gradients);
    sums.predictions = 0;
    return sums;
  }

 private:
  std::unique_ptr<Loss> half_sum_ = half_squared_error();
};

}  // namespace

TensorSpec Diffusion::input(at::ScalarType dtype) const {
  return {{tokens(), token_elements() + condition_elements()}, dtype};
}

TensorSpec Diffusion::target(at::ScalarType dtype) const {
  return {{tokens(), token_elements()}, dtype};
}

at::Tensor Diffusion::to_tokens(const at::Tensor& images) const {
  const int64_t samples = images.size(0);
  return images.reshape({samples, channels, token_rows, token_size, token_columns, token_size})
      .permute({0, 2, 4, 1, 3, 5})
      .contiguous()
      .view({samples, tokens(), token_elements()});
}

at::Tensor Diffusion::to_images(const at::Tensor& sequences) const {
  const int64_t samples = sequences.size(0);
  return sequences.reshape({samples, token_rows, token_columns, channels, token_size, token_size})
      .permute({0, 3, 1, 4, 2, 5})
      .contiguous()
      .view({samples, channels, token_rows * token_size, token_columns * token_size});
}

at::Tensor Diffusion::noise(const RandomKey& key) const {
  at::Tensor draws = at::empty({tokens(), token_elements()}, at::kDouble);
  double* out = draws.data_ptr<double>();
  for (int64_t i = 0, count = draws.numel(); i < count; ++i) {
    out[i] = key.normal(static_cast<uint64_t>(i));
  }
  return draws;
}

// Scalar code, so that a sample's bits do not depend on its position in the batch.
at::Tensor Diffusion::conditioned(const at::Tensor& noisy, const at::Tensor& times,
                                  const at::Tensor& labels) const {
  const int64_t samples = noisy.size(0);
  const at::Tensor conditions = at::zeros({samples, 1, condition_elements()}, at::kDouble);
  const auto time_of = times.accessor<double, 1>();
  const auto label_of = labels.accessor<int64_t, 1>();
  for (int64_t i = 0; i < samples; ++i) {
    double* row = conditions.data_ptr<double>() + i * condition_elements();
    for (int64_t k = 0; k < kTimeFrequencies; ++k) {
      const double angle = time_of[i] * static_cast<double>(k + 1) * std::numbers::pi / 2;
      row[k] = std::cos(angle);
      row[kTimeFrequencies + k] = std::sin(angle);
    }
    MILLRACE_CHECK(label_of[i] >= 0 && label_of[i] < classes, "a label is one of the classes");
    row[2 * kTimeFrequencies + label_of[i]] = 1;
  }
  const at::Tensor per_token =
      conditions.to(noisy.scalar_type()).expand({samples, noisy.size(1), condition_elements()});
  return at::cat({noisy, per_token}, 2);
}

std::unique_ptr<Loss> velocity_loss() { return std::make_unique<VelocityLoss>(); }

}  // namespace millrace
