// Muon against its definition by the singular value decomposition. tests/python/test_muon.py
// compares it with torch.optim.Muon.
#include <ATen/ops/arange.h>
#include <ATen/ops/equal.h>
#include <ATen/ops/full.h>
#include <ATen/ops/linalg_svd.h>
#include <ATen/ops/zeros.h>
#include <gtest/gtest.h>

#include <cmath>
#include <string>
#include <utility>
#include <vector>

#include "millrace/model/device.h"
#include "millrace/model/optim/optimizer.h"
#include "tests/base/caught.h"
#include "tests/support/simulated_gpu.h"
#include "tests/support/torch/tiny.h"

namespace millrace {
namespace {

using testing::max_difference;

constexpr int64_t kMuonElements = 80;
// The iteration multiplies a rounding error by at most 3.4445^5 = 485.
constexpr double kMuonTolerance = 1e-11;

// Two hidden matrices of 15 elements with padding, a bias between them, and a head.
FlatLayout muon_layout(at::Device device = at::kCPU) {
  return {.elements = kMuonElements,
          .offsets = {0, 16, 32, 48},
          .store = ParameterStore(at::kDouble, device),
          .names = {"tall", "bias", "wide", "head"},
          .matrices = {{5, 3, true}, {}, {3, 5, true}, {4, 8, false}}};
}

TrainConfig muon_config() {
  TrainConfig config;
  config.optimizer = "muon";
  config.weight_decay = 0.1;
  return config;
}

// Values whose matrices have full rank, with zero padding.
at::Tensor muon_values(double frequency) {
  at::Tensor values = at::arange(kMuonElements, at::kDouble).add(1).square().mul(frequency).sin();
  values.narrow(0, 15, 1).zero_();
  values.narrow(0, 47, 1).zero_();
  return values;
}

at::Tensor orthogonalized_by_svd(const at::Tensor& matrix) {
  const auto [u, singular, vh] = at::linalg_svd(matrix, /*full_matrices=*/false);
  at::Tensor s = singular.div(singular.square().sum().sqrt());
  for (int i = 0; i < 5; ++i) {
    s = s.mul(3.4445).sub(s.pow(3), 4.7750).add(s.pow(5), 2.0315);
  }
  return u.mul(s).mm(vh);
}

void expect_muon_formula(const TrainConfig& config, std::size_t index, double scale) {
  const FlatLayout layout = muon_layout();
  const auto matrix_of = [&](const at::Tensor& flat) {
    return flat.narrow(0, layout.offsets[index], 15).view({layout.matrices[index].rows, -1});
  };
  const auto optimizer = make_optimizer(config, layout);
  at::Tensor weights = muon_values(0.7);
  at::Tensor expected = matrix_of(weights).clone();
  at::Tensor velocity = expected.mul(0);  // undamped, as in the paper: its scale does not matter
  for (int step = 0; step < 4; ++step) {
    at::Tensor sums = muon_values(1.3 + step);
    const double clip = 1.0 / (1 + step);
    const at::Tensor gradient = matrix_of(sums).mul(clip / 3);
    velocity = velocity.mul(0.95).add(gradient);
    const at::Tensor direction =
        config.nesterov.value_or(true) ? gradient.add(velocity, 0.95) : velocity;
    expected = expected.mul(1 - 0.02 * 0.1).sub(orthogonalized_by_svd(direction), 0.02 * scale);
    optimizer->update(weights, weights, sums, {.samples = 3, .lr = 0.02, .clip = clip});
    EXPECT_LE(max_difference(matrix_of(weights), expected), kMuonTolerance) << step;
    EXPECT_EQ(sums.abs().max().item<double>(), 0);
  }
}

TEST(Muon, ByDefaultUsesNesterovMomentumAndTheScaleOfAdamw) {
  expect_muon_formula(muon_config(), 0, 0.2 * std::sqrt(5.0));
  expect_muon_formula(muon_config(), 2, 0.2 * std::sqrt(5.0));
}

TEST(Muon, HasTheOriginalScaleAndPlainMomentumAsOptions) {
  TrainConfig config = muon_config();
  config.nesterov = false;
  config.match_rms_adamw = false;
  expect_muon_formula(config, 0, std::sqrt(5.0 / 3));
  expect_muon_formula(config, 2, 1);
}

at::Tensor after_muon_steps(const TrainConfig& config, at::Device device) {
  const auto optimizer = make_optimizer(config, muon_layout(device));
  at::Tensor weights = muon_values(0.7).to(device);
  for (int step = 0; step < 3; ++step) {
    at::Tensor sums = muon_values(1.3 + step).to(device);
    optimizer->update(weights, weights, sums, {.samples = 3, .lr = 0.02});
  }
  return on_host(weights);
}

TEST(Muon, UpdatesAllOtherParametersAsAdamwDoes) {
  TrainConfig adamw = muon_config();
  adamw.optimizer = "adamw";
  const at::Tensor expected = after_muon_steps(adamw, at::kCPU);
  const at::Tensor found = after_muon_steps(muon_config(), at::kCPU);
  EXPECT_TRUE(at::equal(found.slice(0, 16, 32), expected.slice(0, 16, 32)));
  EXPECT_TRUE(at::equal(found.slice(0, 48), expected.slice(0, 48)));
}

TEST(Muon, GivesTheSameWeightsOnADevice) {
  if (!testing::has_simulated_gpus()) {
    GTEST_SKIP() << testing::kNoSimulatedGpus;
  }
  EXPECT_LE(max_difference(after_muon_steps(muon_config(), testing::simulated_gpu(1)),
                           after_muon_steps(muon_config(), at::kCPU)),
            kMuonTolerance);
}

TEST(Muon, WritesTheWholeDeltaWithItsPadding) {
  at::Tensor weights = muon_values(0.7);
  at::Tensor delta = at::full({kMuonElements}, 7.0, at::kDouble);
  at::Tensor sums = muon_values(1.3);
  make_optimizer(muon_config(), muon_layout())
      ->update(weights, delta, sums, {.lr = 0.1, .delta_only = true});
  sums = muon_values(1.3);
  make_optimizer(muon_config(), muon_layout())->update(weights, weights, sums, {.lr = 0.1});
  EXPECT_TRUE(at::equal(weights, muon_values(0.7).add(delta)));
  EXPECT_EQ(delta[15].item<double>(), 0);
}

TEST(Muon, AZeroGradientOnlyDecaysTheWeights) {
  at::Tensor weights = muon_values(0.7);
  at::Tensor sums = at::zeros({kMuonElements}, at::kDouble);
  make_optimizer(muon_config(), muon_layout())->update(weights, weights, sums, {.lr = 0.5});
  EXPECT_LE(max_difference(weights, muon_values(0.7).mul(0.95)), 1e-15);
}

TEST(Muon, GroupsChooseTheMatrices) {
  TrainConfig config = muon_config();
  EXPECT_EQ(orthogonalized(config, muon_layout()), (std::vector<bool>{true, false, true, false}));
  config.orthogonalize = true;
  config.groups = {{{"tall"}, {.orthogonalize = false}}};
  EXPECT_EQ(orthogonalized(config, muon_layout()), (std::vector<bool>{false, false, true, true}));
}

TEST(Muon, HiddenMatricesDoNotDependOnTheStages) {
  const Model model = testing::mlp4();
  for (int cut = 1; cut < 7; ++cut) {
    std::vector<std::string> names;
    for (const std::pair<int, int>& layers : {std::pair(0, cut), std::pair(cut, 7)}) {
      const FlatLayout layout = flat_layout(Stage(model, layers.first, layers.second));
      const std::vector<bool> chosen = orthogonalized(muon_config(), layout);
      for (std::size_t p = 0; p < chosen.size(); ++p) {
        if (chosen[p]) {
          names.push_back(layout.names[p]);
        }
      }
    }
    EXPECT_EQ(names, (std::vector<std::string>{"linear2.weight", "linear3.weight"})) << cut;
  }
}

TEST(Muon, AModelWithoutHiddenMatricesIsRejected) {
  check_matrices(muon_config(), testing::mlp4());
  EXPECT_EQ(caught([] { check_matrices(muon_config(), testing::lin()); }).key(), "train.optimizer");
}

}  // namespace
}  // namespace millrace
