#include "millrace/methods/ppll/torch/local_learning.h"

#include <ATen/ATen.h>
#include <gmock/gmock.h>

#include <map>

#include "millrace/model/layers.h"
#include "millrace/model/stage.h"
#include "tests/base/caught.h"

namespace millrace {
namespace {

// A convolution, a residual block and two linear layers.
Model local_test_model() {
  Model model;
  model.name = "residual";
  model.input = {{1, 5, 5}, at::kDouble};
  model.target = {{}, at::kLong};
  model.loss = cross_entropy();
  model.append(conv2d("conv1", 1, 2, 3, 1));
  const int skip = model.append(tanh("tanh1"));
  const int conv = model.append(conv2d("conv2", 2, 2, 3, 1));
  model.append(add("add"), {conv, skip});
  model.append(flatten("flatten"));
  model.append(linear("fc1", 50, 6));
  model.append(tanh("tanh2"));
  model.append(linear("fc2", 6, 3));
  return model;
}

Model with_local_heads(const LocalConfig& config) {
  Model model = local_test_model();
  add_local_heads(model, config);
  return model;
}

// Adds the gradients of the three blocks' losses to those of `weights`; returns the last loss.
double local_autograd(const std::map<std::string, at::Tensor>& weights, const at::Tensor& input,
                      const at::Tensor& labels) {
  const auto convolve = [&](const std::string& layer, const at::Tensor& x) {
    return at::conv2d(x, weights.at(layer + ".weight"), weights.at(layer + ".bias"), 1, 1);
  };
  const auto project = [&](const std::string& layer, const at::Tensor& x) {
    return at::linear(x, weights.at(layer + ".weight"), weights.at(layer + ".bias"));
  };
  const auto learn = [&](const std::string& layer, const at::Tensor& x) {
    const at::Tensor loss =
        at::cross_entropy_loss(project(layer, x), labels, {}, at::Reduction::Sum);
    loss.backward();
    return loss.item<double>();
  };
  const at::Tensor first = convolve("conv1", input).tanh();
  learn("local_head1", at::adaptive_avg_pool2d(first, {2, 2}).flatten(1));
  const at::Tensor sum = convolve("conv2", first.detach()) + first.detach();
  const at::Tensor second = project("fc1", sum.flatten(1)).tanh();
  learn("local_head2", second);
  return learn("fc2", second.detach());
}

TEST(LocalLearning, EachBlockGetsTheGradientOfItsOwnLossAlone) {
  const Model model = with_local_heads({.after = {"tanh1", "tanh2"}, .pool = 2});
  const Stage stage(model, 0, static_cast<int>(model.layers.size()));
  at::Tensor flat = stage.new_flat();
  stage.initialize(flat, 1);
  const at::Tensor input = at::arange(100, at::kDouble).sin().view({4, 1, 5, 5});
  const at::Tensor labels = at::arange(4, at::kLong).remainder(3);

  const at::Tensor sums = stage.new_flat();
  Stash stash;
  LossSums loss;
  stage.forward(LayerContext{}, Tensors{input}, stage.views(flat), labels, stash, loss);
  stage.backward(stash, stage.views(flat), {}, stage.views(sums));

  const auto part = [](const at::Tensor& buffer, const ParameterSlot& slot) {
    return buffer.narrow(0, slot.offset, slot.elements).view(slot.shape);
  };
  std::map<std::string, at::Tensor> weights;
  for (const ParameterSlot& slot : stage.slots()) {
    weights[slot.name] = part(flat, slot).clone().set_requires_grad(true);
  }
  ASSERT_EQ(weights.size(), 12U);
  EXPECT_NEAR(loss.loss, local_autograd(weights, input, labels), 1e-12);
  for (const ParameterSlot& slot : stage.slots()) {
    EXPECT_TRUE(part(sums, slot).allclose(weights[slot.name].grad(), 0, 1e-12)) << slot.name;
  }
}

TEST(LocalLearning, NoGradientCrossesABlockBoundary) {
  const Model model = with_local_heads({.after = {"tanh1"}});
  const Stage first(model, 0, 3);
  const Stage second(model, 3, static_cast<int>(model.layers.size()));
  EXPECT_TRUE(first.takes_target());
  ASSERT_EQ(second.inputs().size(), 1U);
  EXPECT_FALSE(first.outputs().front().needs_gradient);
  EXPECT_FALSE(second.inputs().front().needs_gradient);
}

// conv1, conv2 and fc1 take about 900, 1800 and 600 FLOPs, so the half is nearest to conv1's end.
TEST(LocalLearning, AutomaticBoundariesBalanceFlopsAndPrecedeWeights) {
  EXPECT_THAT(with_local_heads({.blocks = 2}).layer_names(),
              ::testing::ElementsAre("conv1", "tanh1", "local_head1", "conv2", "add", "flatten",
                                     "fc1", "tanh2", "fc2"));
  EXPECT_THAT(with_local_heads({.blocks = 4}).layer_names(),
              ::testing::ElementsAre("conv1", "tanh1", "local_head1", "conv2", "add", "flatten",
                                     "local_head2", "fc1", "tanh2", "local_head3", "fc2"));
}

TEST(LocalLearning, RejectsBlocksThatTheModelCannotHave) {
  const std::vector<std::pair<LocalConfig, std::string>> cases = {
      {LocalConfig{.after = {"conv2"}}, "a skip connection"},
      {LocalConfig{.after = {"fc2"}}, "the last layer"},
      {LocalConfig{.after = {"tanh2", "tanh1"}}, "the model's order"},
      {LocalConfig{.after = {"tanh3"}}, "has no layer"},
      {LocalConfig{.blocks = 5}, "at most 4 blocks"},
      {LocalConfig{.classes = 4}, "has 3 classes"},
  };
  for (const auto& each : cases) {
    EXPECT_THAT(caught([&] { with_local_heads(each.first); }).message(),
                ::testing::HasSubstr(each.second));
  }
}

}  // namespace
}  // namespace millrace
