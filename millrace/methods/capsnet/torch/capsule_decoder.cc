#include "millrace/methods/capsnet/torch/capsule_decoder.h"

#include <ATen/ops/addmm.h>
#include <ATen/ops/arange.h>
#include <ATen/ops/full_like.h>
#include <ATen/ops/sigmoid_backward.h>
#include <ATen/ops/threshold_backward.h>
#include <fmt/format.h>

#include <cmath>
#include <utility>

#include "millrace/model/internal/native.h"

namespace millrace {
namespace {

constexpr std::size_t kReconstructionErrors = 2;  // among the decoder's outputs

// For a numerator that is zero wherever the divisor is.
at::Tensor quotient_or_zero(const at::Tensor& numerator, const at::Tensor& divisor) {
  return numerator.div(divisor.masked_fill(divisor.eq(0), 1));
}

at::Tensor pixels_in_unit_range(const at::Tensor& images) {
  const at::Tensor pixels = images.flatten(1);
  const at::Tensor shifted = pixels.sub(pixels.amin(1, /*keepdim=*/true));
  return quotient_or_zero(shifted, shifted.amax(1, /*keepdim=*/true));
}

// Linear layer l has the weights 2l and 2l + 1, and keeps its input and its output's gradient at
// the same places.
class CapsuleDecoder final : public MultiOutputLayer {
 public:
  CapsuleDecoder(std::string name, CapsuleShape classes, const std::vector<int64_t>& widths)
      : MultiOutputLayer(std::move(name)), classes_(classes), depth_(widths.size()) {
    MILLRACE_CHECK(depth_ > 0);
    int64_t in = classes.count * classes.size;
    for (std::size_t l = 0; l < depth_; ++l) {
      const double bound = 1 / std::sqrt(static_cast<double>(in));
      parameters_.push_back({fmt::format("fc{}.weight", l + 1), {widths[l], in}, bound});
      parameters_.push_back({fmt::format("fc{}.bias", l + 1), {widths[l]}, bound});
      flops_ += 2 * static_cast<double>(in) * static_cast<double>(widths[l]);
      in = widths[l];
    }
  }

  const char* kind() const override { return "capsule_decoder"; }
  std::vector<ParameterSpec> parameters() const override { return parameters_; }
  double forward_flops(const TensorSpecs& /*inputs*/) const override { return flops_; }

  TensorSpecs outputs(const TensorSpecs& inputs) const override {
    const std::vector<int64_t> capsules = {classes_.count, classes_.size};
    MILLRACE_CHECK(inputs.size() == 2 && inputs[0].sample_shape == capsules &&
                   inputs[1].sample_elements() == parameters_.back().elements());
    const TensorSpec lengths{{classes_.count}, inputs[0].dtype};
    const TensorSpec images{
        .sample_shape = inputs[1].sample_shape, .dtype = lengths.dtype, .has_gradient = false};
    const TensorSpec errors{{}, lengths.dtype};
    return {lengths, images, errors};
  }

  Tensors forward_all(const LayerContext& context, at::TensorList inputs, const Tensors& weights,
                      Tensors& saved) const override {
    const internal::NativeGuard guard;
    const at::Tensor& capsules = inputs[0];
    const at::Tensor lengths = capsules.square().sum(2).sqrt();
    const at::Tensor chosen = context.training ? context.target : lengths.argmax(1);
    MILLRACE_CHECK(chosen.defined(), "the decoder must be the model's last layer");
    const at::Tensor mask =
        chosen.cpu().unsqueeze(1).eq(at::arange(classes_.count, at::kLong)).unsqueeze(2);
    Tensors activations = {capsules.mul(mask).flatten(1)};
    for (std::size_t l = 0; l < depth_; ++l) {
      const at::Tensor sums = at::addmm(weights[2 * l + 1], activations.back(), weights[2 * l].t());
      activations.push_back(l + 1 < depth_ ? sums.relu() : sums.sigmoid());
    }
    const at::Tensor residuals = activations.back().sub(pixels_in_unit_range(inputs[1]));
    if (context.training) {
      saved = {quotient_or_zero(capsules, lengths.unsqueeze(2)), mask, residuals};
      saved.insert(saved.end(), activations.begin(), activations.end());
    }
    return {lengths, activations.back().reshape(inputs[1].sizes()), residuals.square().sum(1)};
  }

  Tensors backward_input_all(const LayerContext& /*context*/, Tensors& saved,
                             const Tensors& weights, at::TensorList grads, bool need_input_gradient,
                             Tensors& kept) const override {
    const internal::NativeGuard guard;
    const Tensors values = std::exchange(saved, {});
    const at::Tensor& directions = values.at(0);
    const at::Tensor& mask = values.at(1);
    const at::Tensor& residuals = values.at(2);
    const at::TensorList activations = at::TensorList(values).slice(3);
    at::Tensor back = residuals.mul(grads[kReconstructionErrors].unsqueeze(1)).mul_(2);
    kept.resize(2 * depth_);
    for (std::size_t l = depth_; l-- > 0;) {
      kept[2 * l] = activations[l];
      kept[2 * l + 1] = l + 1 < depth_ ? at::threshold_backward(back, activations[l + 1], 0)
                                       : at::sigmoid_backward(back, activations[l + 1]);
      back = kept[2 * l + 1].mm(weights[2 * l]);
    }
    if (!need_input_gradient) {
      return {};
    }
    return {back.reshape(directions.sizes()).mul(mask).addcmul(directions, grads[0].unsqueeze(2)),
            at::Tensor()};
  }

  void backward_weight(const LayerContext& /*context*/, const Tensors& kept,
                       const Tensors& sums) const override {
    const internal::NativeGuard guard;
    for (std::size_t l = 0; l < depth_; ++l) {
      sums[2 * l].addmm_(kept[2 * l + 1].t(), kept[2 * l]);
      sums[2 * l + 1].add_(kept[2 * l + 1].sum(0));
    }
  }

 private:
  CapsuleShape classes_;
  std::size_t depth_;
  std::vector<ParameterSpec> parameters_;
  double flops_ = 0;
};

class MarginAndReconstructionLoss final : public Loss {
 public:
  explicit MarginAndReconstructionLoss(double weight) : weight_(weight) {}

  const char* kind() const override { return margin_->kind(); }
  void check(const TensorSpec& output, const TensorSpec& target) const override {
    margin_->check(output, target);
  }
  LossSums evaluate(const at::Tensor& output, const at::Tensor& target,
                    at::Tensor* gradient) const override {
    return margin_->evaluate(output, target, gradient);
  }

  LossSums evaluate_all(at::TensorList outputs, const at::Tensor& target,
                        Tensors* gradients) const override {
    LossSums sums = Loss::evaluate_all(outputs, target, gradients);
    const at::Tensor& errors = outputs.at(kReconstructionErrors);
    sums.loss += weight_ * errors.to(at::kDouble).sum().item<double>();
    if (gradients != nullptr) {
      gradients->at(kReconstructionErrors) = at::full_like(errors, weight_);
    }
    return sums;
  }

 private:
  std::unique_ptr<Loss> margin_ = margin_loss();
  double weight_;
};

}  // namespace

LayerPtr capsule_decoder(std::string name, CapsuleShape classes,
                         const std::vector<int64_t>& widths) {
  return std::make_unique<CapsuleDecoder>(std::move(name), classes, widths);
}

std::unique_ptr<Loss> margin_and_reconstruction_loss(double weight) {
  return std::make_unique<MarginAndReconstructionLoss>(weight);
}

}  // namespace millrace
