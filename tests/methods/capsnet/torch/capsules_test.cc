// Capsule layers and the margin loss against the paper's formulas, one capsule at a time.
#include "millrace/methods/capsnet/torch/capsules.h"

#include <ATen/ATen.h>
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <cmath>
#include <limits>

#include "tests/model/reference.h"

namespace millrace::testing {
namespace {

using ::testing::HasSubstr;

// Equation 1, for one capsule.
at::Tensor paper_squash(const at::Tensor& s) {
  const at::Tensor squared = s.mul(s).sum();
  return squared.div(squared.add(1)).mul(s).div(squared.sqrt());
}

// Procedure 1, for one sample's predictions [out, in, size]. Returns the last s.
at::Tensor paper_routing(const at::Tensor& u_hat, int64_t iterations) {
  at::Tensor b = at::zeros({u_hat.size(0), u_hat.size(1)}, u_hat.options());
  Tensors s;
  for (int64_t r = 0; r < iterations; ++r) {
    const at::Tensor c = b.exp().div(b.exp().sum(0));
    Tensors agreements;
    s.clear();
    for (int64_t j = 0; j < u_hat.size(0); ++j) {
      s.push_back(c[j].unsqueeze(1).mul(u_hat[j]).sum(0));
      agreements.push_back(u_hat[j].mul(paper_squash(s.back())).sum(1));
    }
    b = b.add(at::stack(agreements));
  }
  return at::stack(s);
}

// Applies `f` to each slice along dimension 0.
at::Tensor map_slices(const at::Tensor& x, const std::function<at::Tensor(const at::Tensor&)>& f) {
  Tensors results;
  for (int64_t i = 0; i < x.size(0); ++i) {
    results.push_back(f(x[i]));
  }
  return at::stack(results);
}

// Compares the output and all gradients. The reference's leaves are the input, then the weights.
void expect_capsule_layer(const Layer& layer, const std::vector<int64_t>& sizes,
                          const Function& reference) {
  for (const at::ScalarType dtype : {at::kDouble, at::kFloat}) {
    const at::Tensor input = random_tensor(sizes, dtype, 1).mul(0.5);
    Tensors weights;
    Tensors sums;
    Tensors leaves = {input.to(at::kDouble)};
    for (const ParameterSpec& parameter : layer.parameters()) {
      weights.push_back(random_tensor(parameter.shape, dtype, 2));
      sums.push_back(at::ones_like(weights.back()));
      leaves.push_back(weights.back().to(at::kDouble));
    }
    const LayerContext context;
    Tensors saved;
    Tensors kept;
    const at::Tensor output = layer.forward(context, input, weights, saved);
    const TensorSpec spec{input.sizes().slice(1).vec(), dtype};
    EXPECT_EQ(layer.output({spec}).sample_shape, output.sizes().slice(1).vec());

    const at::Tensor grad = random_tensor(output.sizes().vec(), dtype, 3);
    const Tensors back = layer.backward_input(context, saved, weights, grad, true, kept);
    layer.backward_weight(context, kept, sums);
    const Differentiated expected = by_autograd(reference, leaves, grad.to(at::kDouble));
    EXPECT_LE(difference(output.to(at::kDouble), expected.value), tolerance(dtype));
    EXPECT_LE(difference(back.at(0).to(at::kDouble), expected.gradients[0]), tolerance(dtype));
    for (std::size_t w = 0; w < sums.size(); ++w) {
      EXPECT_LE(difference(sums[w].to(at::kDouble), expected.gradients[w + 1].add(1)),
                tolerance(dtype));
    }
  }
}

TEST(Capsules, SquashKeepsTheDirectionAndALengthBelowOne) {
  // Length 5 becomes 25/26.
  const at::Tensor capsule = at::tensor({3.0, 4.0}, at::kDouble);
  EXPECT_LE(difference(squash_capsules(capsule), capsule.mul(5.0 / 26)), tolerance(at::kDouble));
  for (const double scale : {1e-6, 1.0, 1e3}) {
    const at::Tensor v = squash_capsules(random_tensor({20, 8}, at::kDouble, 1).mul(scale));
    EXPECT_LT(v.square().sum(1).max().item<double>(), 1);
  }
}

TEST(Capsules, AZeroCapsuleHasLengthAndGradientZero) {
  const LayerPtr layer = capsule_lengths("l");
  const LayerContext context;
  const at::Tensor input = at::zeros({1, 2, 4});
  Tensors saved;
  Tensors kept;
  EXPECT_TRUE(layer->forward(context, input, {}, saved).equal(at::zeros({1, 2})));
  EXPECT_TRUE(
      layer->backward_input(context, saved, {}, at::ones({1, 2}), true, kept).at(0).equal(input));
}

TEST(Capsules, PrimaryCapsulesGroupConsecutiveChannels) {
  expect_capsule_layer(*primary_capsules("p", 4), {2, 8, 2, 3}, [](const Tensors& t) {
    return map_slices(t[0], [](const at::Tensor& maps) {
      Tensors capsules;
      for (int64_t type = 0; type < 2; ++type) {
        for (int64_t position = 0; position < 6; ++position) {
          capsules.push_back(
              paper_squash(maps.narrow(0, 4 * type, 4).flatten(1).select(1, position)));
        }
      }
      return at::stack(capsules);
    });
  });
}

TEST(Capsules, PredictionsHaveOneMatrixPerPair) {
  for (const int64_t samples : {1, 7}) {
    expect_capsule_layer(*capsule_predictions("w", {5, 4}, {3, 6}), {samples, 5, 4},
                         [](const Tensors& t) {
                           return at::einsum("bid,idje->bjie", {t[0], t[1].reshape({5, 4, 3, 6})});
                         });
  }
}

TEST(Capsules, RoutingEqualsThePapersProcedure) {
  for (const int64_t iterations : {1, 2, 3}) {
    expect_capsule_layer(*dynamic_routing("r", iterations), {2, 3, 5, 4},
                         [iterations](const Tensors& t) {
                           return map_slices(t[0], [iterations](const at::Tensor& u_hat) {
                             return paper_routing(u_hat, iterations);
                           });
                         });
  }
}

TEST(Capsules, EachInputsCouplingsSumToOne) {
  const at::Tensor predictions = random_tensor({2, 3, 5, 4}, at::kDouble, 1);
  for (const int64_t iterations : {1, 3}) {
    const at::Tensor couplings = route_capsules(predictions, iterations).couplings;
    EXPECT_LE(difference(couplings.sum(1), at::ones({2, 5}, at::kDouble)), tolerance(at::kDouble));
  }
}

TEST(Capsules, RoutingFavoursTheOutputOnWhichInputsAgree) {
  // Both inputs predict 1 for output 0. Their predictions for output 1 cancel.
  const at::Tensor predictions = at::tensor({1.0, 1.0, 1.0, -1.0}, at::kDouble).view({1, 2, 2, 1});
  // The first total of output 0 is 1 and squashes to 1/2, which becomes its logit.
  const double share = 1 / (1 + std::exp(-0.5));
  EXPECT_LE(difference(route_capsules(predictions, 2).couplings.flatten(),
                       at::tensor({share, share, 1 - share, 1 - share}, at::kDouble)),
            tolerance(at::kDouble));
}

TEST(Capsules, LengthsAreThoseOfTheSquashedCapsules) {
  expect_capsule_layer(*capsule_lengths("l"), {2, 3, 4}, [](const Tensors& t) {
    const at::Tensor squared = t[0].square().sum(2);
    return squared.div(squared.add(1));
  });
}

TEST(Capsules, WrongSizesAreRejected) {
  const TensorSpec other{{5, 3}};
  const LayerPtr predictions = capsule_predictions("w", {5, 4}, {3, 6});
  EXPECT_THAT(message_of([&] { predictions->output({other}); }),
              HasSubstr("expects float32 [5, 4], found float32 [5, 3]"));
  EXPECT_THAT(message_of([] {
                capsule_predictions("w", {5, 0}, {3, 6});
              }),
              HasSubstr("at least 1"));
  EXPECT_THAT(message_of([] { dynamic_routing("r", 0); }), HasSubstr("iterations"));
  EXPECT_THAT(message_of([] { primary_capsules("p", 0); }), HasSubstr("at least 1"));
}

TEST(CapsulePredictions, InitialWeightsDoNotSaturateTheClassCapsules) {
  constexpr int64_t kCapsules = 1152;  // CapsNet's
  const LayerPtr layer = capsule_predictions("w", {kCapsules, 8}, {10, 16});
  const ParameterSpec spec = layer->parameters().at(0);
  const at::Tensor weight = random_tensor(spec.shape, at::kDouble, 1).clamp(-1, 1).mul(spec.bound);
  const at::Tensor primary = squash_capsules(random_tensor({kCapsules, 1, 8}, at::kDouble, 2));
  const at::Tensor predictions = primary.bmm(weight).view({1, kCapsules, 10, 16}).transpose(1, 2);
  const at::Tensor classes = squash_capsules(route_capsules(predictions, 3).totals);
  EXPECT_LT(classes.square().sum(-1).sqrt().max().item<double>(), 0.5);
}

TEST(MarginLoss, PenalizesOnlyLengthsBeyondTheMargins) {
  const at::Tensor lengths = at::tensor({0.95, 0.05, 0.3, 0.7, 0.4, 0.0}, at::kDouble).view({2, 3});
  at::Tensor gradient;
  const LossSums sums = margin_loss()->evaluate(lengths, at::arange(2, at::kLong), &gradient);
  EXPECT_NEAR(sums.loss, 0.5 * 0.2 * 0.2 + 0.5 * 0.6 * 0.6 + 0.5 * 0.5, 1e-15);
  EXPECT_EQ(sums.correct, 1);
  EXPECT_EQ(sums.samples, 2);
  EXPECT_LE(
      difference(gradient.flatten(), at::tensor({0.0, 0.0, 0.2, 0.6, -1.0, 0.0}, at::kDouble)),
      tolerance(at::kDouble));
}

TEST(MarginLoss, ANaNIsNeverCorrect) {
  const at::Tensor lengths = at::full({1, 2}, std::numeric_limits<double>::quiet_NaN());
  const LossSums sums = margin_loss()->evaluate(lengths, at::zeros({1}, at::kLong), nullptr);
  EXPECT_TRUE(std::isnan(sums.loss));
  EXPECT_EQ(sums.correct, 0);
}

TEST(MarginLoss, RejectsUnknownClassesAndOtherShapes) {
  const auto rejection = [](const at::Tensor& output, int64_t label) {
    return message_of(
        [&] { margin_loss()->evaluate(output, at::full({1}, label, at::kLong), nullptr); });
  };
  EXPECT_THAT(rejection(at::zeros({1, 3}), 3), HasSubstr("targets in [0, 3), found 3"));
  EXPECT_THAT(rejection(at::zeros({1, 3}), -1), HasSubstr("found -1"));
  EXPECT_THAT(rejection(at::zeros({1, 3, 2}), 0), HasSubstr("an output [classes]"));
}

}  // namespace
}  // namespace millrace::testing
