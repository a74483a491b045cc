#include "millrace/model/parareal.h"

#include <ATen/ops/conv2d.h>
#include <ATen/ops/linear.h>
#include <fmt/format.h>
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <cmath>
#include <string>
#include <vector>

#include "millrace/model/layers.h"
#include "millrace/model/stage.h"
#include "tests/model/reference.h"

namespace millrace::testing {
namespace {

using ::testing::HasSubstr;

struct PararealPass {
  StateDict weights;
  at::Tensor output;
};

// An evaluation forward from the initial weights.
PararealPass evaluate_parareal(const Model& model, const at::Tensor& input) {
  const Stage stage(model, 0, static_cast<int>(model.layers.size()));
  at::Tensor flat = stage.new_flat();
  stage.initialize(flat, 1);
  PararealPass pass;
  for (const ParameterSlot& slot : stage.slots()) {
    pass.weights[slot.name] = flat.narrow(0, slot.offset, slot.elements).view(slot.shape);
  }
  const Tensors buffers = stage.new_buffers();
  Stash stash;
  LossSums sums;
  const Tensors outputs = stage.forward({.training = false, .buffers = buffers}, Tensors{input},
                                        stage.views(flat), at::Tensor(), stash, sums);
  pass.output = outputs.front();
  return pass;
}

TEST(Subtract, PassesTheGradientAndItsNegative) {
  const LayerPtr layer = subtract("s");
  for (const at::ScalarType dtype : {at::kFloat, at::kDouble}) {
    const Tensors inputs = {random_tensor({3, 5}, dtype, 1), random_tensor({3, 5}, dtype, 2)};
    const at::Tensor gradient = random_tensor({3, 5}, dtype, 3);
    Tensors saved;
    Tensors kept;
    EXPECT_TRUE(same_bits(layer->forward({}, inputs, {}, saved), inputs[0].sub(inputs[1])));
    const Tensors back = layer->backward_input({}, saved, {}, gradient, true, kept);
    ASSERT_EQ(back.size(), 2U);
    EXPECT_TRUE(same_bits(back[0], gradient));
    EXPECT_TRUE(same_bits(back[1], gradient.neg()));
  }
  const TensorSpec five{{5}};
  const TensorSpec four{{4}};
  EXPECT_THAT(message_of([&] { layer->output(TensorSpecs(3, five)); }), HasSubstr("two inputs"));
  EXPECT_THAT(message_of([&] { layer->output({five, four}); }), HasSubstr("one shape"));
}

// F_j has the weight of g_j, and every C_j is random.
TEST(Parareal, EqualsTheSerialNetworkIfItIsLinear) {
  constexpr int64_t kWidth = 6;
  const at::Tensor input = random_tensor({4, kWidth}, at::kDouble, 1);
  for (int count = 2; count <= 8; ++count) {
    Model model;
    model.input = {{kWidth}, at::kDouble};
    model.target = {{}, at::kLong};
    model.loss = cross_entropy();
    const auto preprocess = [&](int j, int from) {
      return model.append(linear(fmt::format("c{}", j), kWidth, kWidth, false), {from});
    };
    const auto subnetwork = [&](int j, int from) {
      return model.append(linear(fmt::format("g{}", j), kWidth, kWidth, false), {from});
    };
    const auto coarse = [&](int j, int from) {
      return model.append(tied_linear(fmt::format("f{}", j), fmt::format("g{}", j), kWidth, kWidth),
                          {from});
    };
    append_parareal(model, count, {preprocess, subnetwork, coarse});

    const PararealPass pass = evaluate_parareal(model, input);
    at::Tensor serial = at::linear(input, pass.weights.at("c1.weight"));
    for (int j = 1; j <= count; ++j) {
      serial = at::linear(serial, pass.weights.at(fmt::format("g{}.weight", j)));
    }
    EXPECT_LT(difference(pass.output, serial), 1e-10) << count << " branches";
  }
}

// In the paper's form: R_{j+1} = y_j - x_{j+1}, and the coarse network propagates these residuals.
TEST(Parareal, TheBuiltinFollowsTheEquations) {
  const at::Tensor input = random_tensor({2, 1, 7, 6}, at::kDouble, 1);
  const Model model = builtin_model("parareal", R"({"blocks": 3, "branches": 3, "width": 4})",
                                    {{1, 7, 6}, at::kDouble}, 5);
  const PararealPass pass = evaluate_parareal(model, input);
  // A new batch norm has mean 0, variance 1, weight 1 and bias 0.
  const auto activate = [](const at::Tensor& x) { return x.div(std::sqrt(1 + 1e-5)).relu(); };
  const auto convolve = [&](const at::Tensor& x, const std::string& name, int64_t stride) {
    return at::conv2d(x, pass.weights.at(name + ".weight"), at::Tensor(), stride, int64_t{1});
  };
  const auto coarse = [&](const at::Tensor& r, int j) {
    return r.add(convolve(activate(r), fmt::format("coarse{}.unit1.conv1", j), 1));
  };
  Tensors x;
  Tensors y;
  for (const std::string branch : {"branch1", "branch2", "branch3"}) {
    x.push_back(convolve(input, branch + ".stem", 2));
    const at::Tensor hidden = convolve(activate(x.back()), branch + ".block1.conv1", 1);
    y.push_back(x.back().add(convolve(activate(hidden), branch + ".block1.conv2", 1)));
  }
  const at::Tensor residual = y[1].sub(x[2]).add(coarse(y[0].sub(x[1]), 2));
  const at::Tensor pooled = activate(y[2].add(coarse(residual, 3))).flatten(2).mean(2);
  const at::Tensor expected =
      at::linear(pooled, pass.weights.at("fc.weight"), pass.weights.at("fc.bias"));
  EXPECT_LT(difference(pass.output, expected), tolerance(at::kDouble));
}

// Of the default network's layers whose names begin with `prefix`, or do not.
double parareal_flops(int num_branches, const std::string& prefix, bool matching) {
  const Model model = builtin_model("parareal", fmt::format(R"({{"branches": {}}})", num_branches),
                                    {{1, 28, 28}}, 10);
  const std::vector<TensorSpecs> outputs = layer_outputs(model);
  double flops = 0;
  for (int l = 0; l < std::ssize(model.layers); ++l) {
    if (model.layers[l]->name().starts_with(prefix) == matching) {
      flops += model.layers[l]->forward_flops(layer_inputs(model, outputs, l));
    }
  }
  return flops;
}

// A coarse unit has one convolution, and the serial network has 24: 12.5% with four branches.
TEST(Parareal, TheCriticalPathIsOneBranchAndASmallCoarseNetwork) {
  const double serial = parareal_flops(1, "", true);
  for (int count = 2; count <= 4; ++count) {
    const double path =
        parareal_flops(count, "branch1.", true) + parareal_flops(count, "branch", false);
    EXPECT_GT(path / serial, 1.0 / count);
    EXPECT_LT(path / serial, 1.0 / count + 0.15);
  }
}

TEST(Parareal, BranchesMustBeEqual) {
  const auto make = [] { builtin_model("parareal", R"({"branches": 5})", {{1, 8, 8}}, 3); };
  EXPECT_THAT(message_of(make), HasSubstr("multiple of branches"));
}

}  // namespace
}  // namespace millrace::testing
