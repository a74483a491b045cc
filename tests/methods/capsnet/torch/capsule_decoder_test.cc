// The decoder of capsule networks and its loss, against autograd on the paper's formulas.
#include "millrace/methods/capsnet/torch/capsule_decoder.h"

#include <ATen/ops/arange.h>
#include <ATen/ops/linear.h>
#include <ATen/ops/one_hot.h>
#include <ATen/ops/ones.h>
#include <ATen/ops/zeros_like.h>
#include <gtest/gtest.h>

#include "tests/model/reference.h"

namespace millrace::testing {
namespace {

class CapsuleDecoding : public ::testing::Test {
 protected:
  CapsuleDecoding() {
    for (const ParameterSpec& parameter : layer_->parameters()) {
      weights_.push_back(random_tensor(parameter.shape, at::kDouble, 10 + weights_.size()));
    }
    pixels_.select(1, 0).fill_(0);
    pixels_.select(1, 1).fill_(1);
  }

  Tensors forward(const LayerContext& context, Tensors& saved) const {
    const Tensors inputs = {capsules_, pixels_.sub(0.3).div(0.4).reshape({5, 1, 2, 3})};
    return layer_->forward_all(context, inputs, weights_, saved);
  }

  static at::Tensor decoded(const at::Tensor& capsules, const at::Tensor& classes,
                            const Tensors& w) {
    at::Tensor x = capsules.mul(at::one_hot(classes, 3).unsqueeze(2)).flatten(1);
    x = at::linear(x, w[0], w[1]).relu();
    x = at::linear(x, w[2], w[3]).relu();
    return at::linear(x, w[4], w[5]).sigmoid();
  }

  const LayerPtr layer_ = capsule_decoder("decoder", {3, 4}, {7, 8, 6});
  const at::Tensor capsules_ = squash_capsules(random_tensor({5, 3, 4}, at::kDouble, 1));
  const at::Tensor pixels_ = random_tensor({5, 6}, at::kDouble, 2).sigmoid();
  const at::Tensor target_ = at::arange(5, at::kLong).remainder(3);
  Tensors weights_;
};

TEST_F(CapsuleDecoding, LossAndGradientsEqualAutograd) {
  const auto losses = [this](const Tensors& leaves) {
    const at::Tensor present = at::one_hot(target_, 3).to(at::kDouble);
    const at::Tensor lengths = leaves.back().square().sum(2).sqrt();
    const at::Tensor too_short = lengths.neg().add(0.9).relu().square().mul(present);
    const at::Tensor too_long = lengths.sub(0.1).relu().square().mul(present.eq(0));
    const at::Tensor errors = decoded(leaves.back(), target_, leaves).sub(pixels_).square().sum(1);
    return too_short.add(too_long, 0.5).sum(1).add(errors, 0.25);
  };
  Tensors point = weights_;
  point.push_back(capsules_);
  const Differentiated expected = by_autograd(losses, point, at::ones({5}, at::kDouble));

  const LayerContext context{.target = target_};
  Tensors saved;
  Tensors grads;
  const LossSums sums =
      margin_and_reconstruction_loss(0.25)->evaluate_all(forward(context, saved), target_, &grads);
  EXPECT_NEAR(sums.loss, expected.value.sum().item<double>(), 1e-12);
  Tensors kept;
  const Tensors back = layer_->backward_input_all(context, saved, weights_, grads, true, kept);
  Tensors found;
  for (const at::Tensor& weight : weights_) {
    found.push_back(at::zeros_like(weight));
  }
  layer_->backward_weight(context, kept, found);
  found.push_back(back.at(0));
  for (std::size_t i = 0; i < found.size(); ++i) {
    EXPECT_LE(difference(found[i], expected.gradients.at(i)), tolerance(at::kDouble)) << i;
  }
}

TEST_F(CapsuleDecoding, EvaluationDecodesTheLongestCapsule) {
  const at::Tensor longest = capsules_.square().sum(2).argmax(1);
  const LayerContext context{.training = false, .target = longest.add(1).remainder(3)};
  Tensors saved;
  const at::Tensor found = forward(context, saved).at(1).flatten(1);
  EXPECT_LE(difference(found, decoded(capsules_, longest, weights_)), tolerance(at::kDouble));
  EXPECT_TRUE(saved.empty());
}

TEST_F(CapsuleDecoding, BlankImagesAndZeroCapsulesHaveFiniteGradients) {
  capsules_.zero_();
  pixels_.zero_();
  const LayerContext context{.target = target_};
  Tensors saved;
  Tensors grads;
  margin_and_reconstruction_loss(1)->evaluate_all(forward(context, saved), target_, &grads);
  Tensors kept;
  const Tensors back = layer_->backward_input_all(context, saved, weights_, grads, true, kept);
  EXPECT_TRUE(back.at(0).isfinite().all().item<bool>());
}

}  // namespace
}  // namespace millrace::testing
