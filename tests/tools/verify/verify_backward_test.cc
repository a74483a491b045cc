// verify checks backward passes by finite differences.
#include <ATen/ATen.h>
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "millrace/model/layers.h"
#include "millrace/tools/verify/verify.h"
#include "tests/tools/verify/small_runs.h"

namespace millrace {
namespace {

using ::testing::Contains;
using ::testing::HasSubstr;
using ::testing::Not;

enum class BackwardMistake {
  kNone,
  kInputOnePercent,
  kInputSign,
  kInputWithoutGain,
  kWeightOnePercent,
  kWeightOverwritten,
  kLossOnePercent,
};

// y = x * gain, with gains that start at one.
class MistakenGain final : public Layer {
 public:
  explicit MistakenGain(BackwardMistake mistake) : Layer("gain"), mistake_(mistake) {}
  const char* kind() const override { return "gain"; }
  TensorSpec output(const TensorSpecs& inputs) const override { return inputs.at(0); }
  std::vector<ParameterSpec> parameters() const override { return {{"gain", {8}, 0, 1}}; }
  at::Tensor forward(const LayerContext& context, at::TensorList inputs, const Tensors& weights,
                     Tensors& saved) const override {
    if (context.training) {
      saved = {inputs[0]};
    }
    return inputs[0] * weights[0];
  }
  Tensors backward_input(const LayerContext& /*context*/, Tensors& saved, const Tensors& weights,
                         const at::Tensor& grad, bool need_input_gradient,
                         Tensors& kept) const override {
    kept = {saved[0], grad};
    if (!need_input_gradient) {
      return {};
    }
    switch (mistake_) {
      case BackwardMistake::kInputOnePercent:
        return {grad * weights[0] * 1.01};
      case BackwardMistake::kInputSign:
        return {-grad * weights[0]};
      case BackwardMistake::kInputWithoutGain:
        return {grad};
      default:
        return {grad * weights[0]};
    }
  }
  void backward_weight(const LayerContext& /*context*/, const Tensors& kept,
                       const Tensors& sums) const override {
    if (mistake_ == BackwardMistake::kWeightOverwritten) {
      sums[0].zero_();
    }
    sums[0].add_((kept[0] * kept[1]).sum(0),
                 mistake_ == BackwardMistake::kWeightOnePercent ? 1.01 : 1.0);
  }

 private:
  BackwardMistake mistake_;
};

class MistakenLoss final : public Loss {
 public:
  const char* kind() const override { return "mistaken"; }
  void check(const TensorSpec& output, const TensorSpec& target) const override {
    loss_->check(output, target);
  }
  LossSums evaluate(const at::Tensor& output, const at::Tensor& target,
                    at::Tensor* gradient) const override {
    const LossSums sums = loss_->evaluate(output, target, gradient);
    if (gradient != nullptr) {
      gradient->mul_(1.01);
    }
    return sums;
  }

 private:
  std::unique_ptr<Loss> loss_ = cross_entropy();
};

VerifyResult verify_gain(BackwardMistake mistake, at::ScalarType dtype = at::kDouble) {
  const RunConfig config = small_run("mlp", "1f1b", {1, 1});
  const auto workload = std::make_shared<Workload>();
  workload->data = make_data(config);
  Model& model = workload->model;
  model.name = "gain";
  model.input = {workload->data.train->input().sample_shape, dtype};
  model.target = workload->data.train->target();
  model.loss = cross_entropy();
  if (mistake == BackwardMistake::kLossOnePercent) {
    model.loss = std::make_unique<MistakenLoss>();
  }
  model.append(flatten("flatten"));
  model.append(linear("in", model.input.sample_elements(), 8));
  model.append(std::make_unique<MistakenGain>(mistake));
  model.append(relu("relu"));
  model.append(linear("out", 8, workload->data.train->num_classes()));
  return verify(config, {.profile_s = 0.0}, {.steps = 2, .check_backward = true}, workload);
}

TEST(VerifyBackward, ACorrectLayerPasses) {
  const VerifyResult result = verify_gain(BackwardMistake::kNone);
  EXPECT_TRUE(result.equal) << explain(result);
  EXPECT_LE(result.max_relative_difference, 1e-9);
  EXPECT_THAT(result.covered, Contains(HasSubstr("finite differences")));
}

TEST(VerifyBackward, AMistakeIsReportedWithItsLayerAndTensor) {
  for (const auto& [mistake, layer, what] :
       {std::tuple{BackwardMistake::kInputOnePercent, "gain", "gradient of input 0"},
        {BackwardMistake::kInputSign, "gain", "gradient of input 0"},
        {BackwardMistake::kInputWithoutGain, "gain", "gradient of input 0"},
        {BackwardMistake::kWeightOnePercent, "gain", "gradient of gain"},
        {BackwardMistake::kWeightOverwritten, "gain", "gradient of gain"},
        {BackwardMistake::kLossOnePercent, "out", "loss's gradient"}}) {
    SCOPED_TRACE(static_cast<int>(mistake));
    const VerifyResult result = verify_gain(mistake);
    EXPECT_FALSE(result.equal);
    ASSERT_TRUE(result.first_difference);
    EXPECT_EQ(result.first_difference->layer, layer);
    EXPECT_THAT(result.first_difference->what, HasSubstr(what));
    EXPECT_THAT(result.first_difference->what, HasSubstr("finite differences"));
  }
}

TEST(VerifyBackward, AFloat32ModelIsSkipped) {
  const VerifyResult result = verify_gain(BackwardMistake::kNone, at::kFloat);
  EXPECT_TRUE(result.equal) << explain(result);
  EXPECT_THAT(result.not_covered, Contains(HasSubstr("float32 only")));
}

TEST(VerifyBackward, EveryBuiltinModelIsCheckedWithoutAFalseAlarm) {
  for (const char* model : {"mlp", "lenet", "vgg11", "resnet18", "gpt", "lstm-lm"}) {
    const VerifyResult result = verify(small_run(model, "1f1b", {1}), {.profile_s = 0.0},
                                       {.steps = 1, .check_backward = true});
    EXPECT_TRUE(result.equal) << model << ": " << explain(result);
    EXPECT_THAT(result.not_covered, Not(Contains(HasSubstr("finite differences")))) << model;
  }
}

}  // namespace
}  // namespace millrace
