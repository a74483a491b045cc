#include <ATen/ops/arange.h>
#include <ATen/ops/atan.h>
#include <ATen/ops/conv2d.h>
#include <ATen/ops/linear.h>
#include <ATen/ops/max_pool2d.h>
#include <ATen/ops/ones.h>
#include <ATen/ops/stack.h>
#include <ATen/ops/tensor.h>
#include <ATen/ops/zeros_like.h>
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <map>
#include <numbers>
#include <string>

#include "millrace/methods/spiking/torch/spiking_layers.h"
#include "millrace/model/layers.h"
#include "millrace/model/stage.h"
#include "tests/model/reference.h"

namespace millrace::testing {
namespace {

// The output, the input's gradient and the weights' gradients. `leaves`: the input, then weights.
Differentiated spiking_passes(const Layer& layer, const Tensors& leaves, const at::Tensor& grad) {
  const LayerContext context{};
  const Tensors weights(leaves.begin() + 1, leaves.end());
  Tensors saved;
  Tensors kept;
  Tensors sums;
  for (const at::Tensor& weight : weights) {
    sums.push_back(at::zeros_like(weight));
  }
  Differentiated result;
  result.value = layer.forward(context, leaves.front(), weights, saved);
  result.gradients = layer.backward_input(context, saved, weights, grad, true, kept);
  layer.backward_weight(context, kept, sums);
  result.gradients.insert(result.gradients.end(), sums.begin(), sums.end());
  return result;
}

void expect_like_autograd(const LayerPtr& layer, const Function& reference,
                          const std::vector<int64_t>& input_sizes) {
  Tensors leaves = {random_tensor(input_sizes, at::kDouble, 1)};
  for (const ParameterSpec& parameter : layer->parameters()) {
    leaves.push_back(random_tensor(parameter.shape, at::kDouble, 1 + leaves.size()));
  }
  const TensorSpec input{std::vector<int64_t>(input_sizes.begin() + 1, input_sizes.end()),
                         at::kDouble};
  std::vector<int64_t> sizes = layer->output(TensorSpecs{input}).sample_shape;
  sizes.insert(sizes.begin(), input_sizes.front());
  const at::Tensor grad = random_tensor(sizes, at::kDouble, 9);
  const Differentiated found = spiking_passes(*layer, leaves, grad);
  const Differentiated expected = by_autograd(reference, leaves, grad);
  EXPECT_LE(difference(found.value, expected.value), tolerance(at::kDouble));
  ASSERT_EQ(found.gradients.size(), expected.gradients.size());
  for (std::size_t i = 0; i < leaves.size(); ++i) {
    EXPECT_LE(difference(found.gradients[i], expected.gradients[i]), tolerance(at::kDouble)) << i;
  }
}

at::Tensor one_neuron(const std::vector<double>& values) {
  return at::tensor(at::ArrayRef<double>(values), at::kDouble).view({1, -1});
}

// The spikes for currents [B, T, ...], in operators that autograd differentiates.
at::Tensor unrolled_neurons(const at::Tensor& currents, double decay, double threshold) {
  Tensors spikes;
  at::Tensor carried = at::zeros_like(currents.select(1, 0));
  for (int64_t t = 0; t < currents.size(1); ++t) {
    const at::Tensor u = carried.mul(decay).add(currents.select(1, t));
    const at::Tensor soft =
        at::atan(u.div(threshold).sub(1).mul(std::numbers::pi)).div(std::numbers::pi);
    // The value of the step, with the gradient of the arc tangent.
    spikes.push_back(u.ge(threshold).to(at::kDouble).add(soft.sub(soft.detach())));
    carried = u.mul(spikes.back().neg().add(1));
  }
  return at::stack(spikes, 1);
}

TEST(Spiking, OneNeuronByHand) {
  // The potentials are 0.5, 1 (a spike, then the reset) and 0.
  const Differentiated found =
      spiking_passes(*lif("lif", 0.5, 1), {one_neuron({0.5, 0.75, 0})}, one_neuron({1, 2, 3}));
  EXPECT_TRUE(same_bits(found.value, one_neuron({0, 1, 0})));
  const double pi_squared = std::numbers::pi * std::numbers::pi;
  const double slope = 1 / (1 + pi_squared / 4);  // at 0.5; it is 1 at the threshold
  const double third = 3 / (1 + pi_squared);
  const double second = 2 - 0.5 * third;
  const double first = slope + 0.5 * second * (1 - 0.5 * slope);
  EXPECT_LE(difference(found.gradients[0], one_neuron({first, second, third})),
            tolerance(at::kDouble));
}

TEST(Spiking, BackpropagationThroughTimeEqualsAutograd) {
  const Function unrolled = [](const Tensors& x) { return unrolled_neurons(x[0], 0.8, 0.6); };
  expect_like_autograd(lif("lif", 0.8, 0.6), unrolled, {3, 6, 2, 5});
  expect_like_autograd(lif("lif", 0.8, 0.6), unrolled, {1, 1, 20});
}

TEST(Spiking, TimeLayersEqualAutograd) {
  expect_like_autograd(repeat_over_time("repeat", 4),
                       [](const Tensors& x) { return at::stack(Tensors(4, x[0]), 1); }, {3, 2, 5});
  expect_like_autograd(mean_over_time("rate"), [](const Tensors& x) { return x[0].sum(1).div(4); },
                       {3, 4, 5});
  expect_like_autograd(each_time_step(flatten("flatten")),
                       [](const Tensors& x) { return x[0].flatten(2); }, {3, 4, 2, 5});
  const Function step_by_step = [](const Tensors& x) {
    Tensors steps;
    for (int64_t t = 0; t < x[0].size(1); ++t) {
      steps.push_back(at::conv2d(x[0].select(1, t), x[1], x[2]));
    }
    return at::stack(steps, 1);
  };
  expect_like_autograd(each_time_step(conv2d("conv", 2, 3, 3)), step_by_step, {3, 4, 2, 6, 5});
}

TEST(Spiking, TheWholeNetworkEqualsAutograd) {
  // With this low threshold, neurons of every layer fire from the initial weights.
  const Model model =
      builtin_model("snn", R"({"width": 4, "hidden": 8, "time_steps": 3, "threshold": 0.1})",
                    {{1, 8, 8}, at::kDouble}, 5);
  const int count = static_cast<int>(model.layers.size());
  const at::Tensor images = random_tensor({2, 1, 8, 8}, at::kDouble, 1);
  const at::Tensor labels = at::arange(2, at::kLong);
  const std::map<std::string, at::Tensor> found =
      gradients_by_stages(model, {count}, images, labels);

  const Stage stage(model, 0, count);
  at::Tensor flat = stage.new_flat();
  stage.initialize(flat, 3);  // the seed of gradients_by_stages
  Tensors weights;            // weight and bias of conv1, conv2, fc1 and fc2
  for (const ParameterSlot& slot : stage.slots()) {
    weights.push_back(flat.narrow(0, slot.offset, slot.elements).view(slot.shape));
  }
  ASSERT_EQ(weights.size(), 8U);
  const Function loss = [&](const Tensors& w) {
    const auto fire = [](const at::Tensor& x) { return unrolled_neurons(x, 0.5, 0.1); };
    const auto convolve = [&w](const at::Tensor& x, std::size_t i) {
      return at::max_pool2d(at::conv2d(x, w[i], w[i + 1], 1, 1), {2, 2});
    };
    const at::Tensor first = fire(at::stack(Tensors(3, convolve(images, 0)), 1));
    const at::Tensor second = fire(convolve(first.flatten(0, 1), 2).reshape({2, 3, -1}));
    const at::Tensor rates = fire(at::linear(second, w[4], w[5])).sum(1).div(3);
    // Sample i has label i.
    return at::linear(rates, w[6], w[7]).log_softmax(1).diagonal().neg();
  };
  const Differentiated expected = by_autograd(loss, weights, at::ones({2}, at::kDouble));
  for (std::size_t i = 0; i < weights.size(); ++i) {
    const std::string name = stage.slots()[i].layer + "." + stage.slots()[i].parameter;
    const at::Tensor gradient = expected.gradients[i].flatten();
    EXPECT_GT(gradient.abs().max().item<double>(), 0) << name;
    EXPECT_LE(difference(found.at(name), gradient), tolerance(at::kDouble)) << name;
  }
}

TEST(Spiking, BadOptionsAreRejected) {
  const auto rejection = [](const char* options) {
    return message_of([&] { builtin_model("snn", options, {{1, 8, 8}}, 10); });
  };
  EXPECT_THAT(rejection(R"({"decay": 1.5})"), ::testing::HasSubstr("expected 0 to 1"));
  EXPECT_THAT(rejection(R"({"threshold": 0})"), ::testing::HasSubstr("a positive number"));
  EXPECT_THAT(rejection(R"({"time_steps": 2000})"), ::testing::HasSubstr("at most 1024"));
}

TEST(SpikingModel, AcceptsImagesOfSeveralShapes) {
  const TensorSpecs images = {{{1, 28, 28}}, {{3, 13, 9}}, {{2, 4, 4}, at::kDouble}};
  for (const TensorSpec& input : images) {
    const Model model = builtin_model("snn", "{}", input, 7);
    EXPECT_EQ(model.name, "snn");
    EXPECT_EQ(check_model(model).back(), (TensorSpec{{7}, input.dtype}));
    EXPECT_EQ(model.predictions(), 1);
  }
}

}  // namespace
}  // namespace millrace::testing
