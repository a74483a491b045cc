// EigenPro against the paper's formulas, written with exact distances and whole matrices.
#include <ATen/CPUGeneratorImpl.h>
#include <ATen/ops/arange.h>
#include <ATen/ops/cdist.h>
#include <ATen/ops/linalg_eigh.h>
#include <ATen/ops/linalg_solve.h>
#include <ATen/ops/one_hot.h>
#include <ATen/ops/randn.h>
#include <ATen/ops/tensor.h>
#include <fmt/format.h>
#include <gmock/gmock.h>

#include <algorithm>
#include <cmath>
#include <string>
#include <tuple>
#include <utility>

#include "millrace/model/stage.h"
#include "tests/base/caught.h"

namespace millrace::testing {
namespace {

constexpr int64_t kKernelClasses = 3;

at::Tensor normal_points(int64_t count, int64_t features, uint64_t seed) {
  return at::randn({count, features}, at::detail::createCPUGenerator(seed),
                   at::TensorOptions().dtype(at::kDouble));
}

at::Tensor cyclic_labels(int64_t count) { return at::arange(count).remainder(kKernelClasses); }

at::Tensor cyclic_targets(int64_t count) {
  return at::one_hot(cyclic_labels(count), kKernelClasses).to(at::kDouble);
}

at::Tensor exact_kernel(const at::Tensor& a, const at::Tensor& b, double bandwidth,
                        bool gaussian = false) {
  constexpr int64_t kWithoutMatrixProduct = 2;
  const at::Tensor scaled = at::cdist(a, b, 2, kWithoutMatrixProduct).div(bandwidth);
  return gaussian ? scaled.square().mul(-0.5).exp() : scaled.neg().exp();
}

double largest_gap(const at::Tensor& a, const at::Tensor& b) {
  return a.sub(b).abs().max().item<double>();
}

Model eigenpro_on(const at::Tensor& points, const std::string& json, double memory_bytes = 1e10) {
  const Document document = parse_json(json, "[model]");
  Reader options(document);
  ModelRequest request{.options = options,
                       .input = {{points.size(1)}, at::kDouble},
                       .num_classes = kKernelClasses,
                       .dtype = at::kDouble,
                       .training_inputs = [&points] { return points; },
                       .memory_bytes = memory_bytes};
  Model model = find_model("eigenpro").make(request);
  options.finish();
  return model;
}

// Plain SGD on one stage.
class KernelSgd {
 public:
  explicit KernelSgd(const Model& model) : stage_(model, 0, 1), flat_(stage_.new_flat()) {
    stage_.initialize(flat_, 1);
  }

  at::Tensor weights() const { return stage_.views(flat_)[0][0]; }

  LossSums step(const at::Tensor& points, const at::Tensor& labels, double lr) {
    Stash stash;
    LossSums sums;
    const at::Tensor gradient = stage_.new_flat();
    stage_.forward({}, points, stage_.views(flat_), labels, stash, sums);
    stage_.backward(stash, stage_.views(flat_), {}, stage_.views(gradient));
    flat_.sub_(gradient, lr / static_cast<double>(points.size(0)));
    return sums;
  }

  at::Tensor predict(const at::Tensor& points) const {
    Stash stash;
    LossSums sums;
    return stage_
        .forward({.training = false}, points, stage_.views(flat_), at::Tensor(), stash, sums)
        .front();
  }

 private:
  Stage stage_;
  at::Tensor flat_;
};

struct PaperSetup {
  at::Tensor correction;  // E D E^T
  double top = 0;         // eigenvalue after flattening
};

// For a device whose memory holds a batch of the subsample's size.
PaperSetup paper_setup(const at::Tensor& matrix) {
  const int64_t s = matrix.size(0);
  const auto size = static_cast<double>(s);
  const auto [ascending, columns] = at::linalg_eigh(matrix.div(size));
  const at::Tensor values = ascending.flip({0});
  const int64_t usable = values.pow(-0.95).lt(size).sum().item<int64_t>() - 1;
  const int64_t q = std::min(std::max<int64_t>(usable, 5), s / 3 - 1);
  const at::Tensor above = values.narrow(0, 0, q - 1);
  const at::Tensor e = columns.flip({1}).narrow(1, 0, q - 1).div(std::sqrt(size));
  const auto first = values[0].item<double>();
  const auto level = values[q - 1].item<double>();
  const at::Tensor d = above.reciprocal().mul(level).pow(0.95).neg().add(1).div(above);
  return {e.mm(d.diag()).mm(e.t()), first / std::pow(first / level, 0.95)};
}

TEST(EigenPro, StepsFollowThePapersIteration) {
  const at::Tensor x = normal_points(120, 8, 1);
  std::vector<int64_t> drawn = permutation(RandomKey(1).with("subsample"), 120);
  drawn.resize(60);
  const at::Tensor subsample = at::tensor(at::IntArrayRef(drawn));
  for (const bool gaussian : {false, true}) {
    const Model model =
        eigenpro_on(x, fmt::format(R"({{"kernel": "{}", "bandwidth": 3, "subsample": 60}})",
                                   gaussian ? "gaussian" : "laplacian"));
    const at::Tensor k = exact_kernel(x, x, 3, gaussian);
    const PaperSetup paper = paper_setup(k.index_select(0, subsample).index_select(1, subsample));
    const StepRule rule = model.step_rule();
    const auto critical = static_cast<int64_t>(1 / paper.top + 1);
    EXPECT_EQ(rule.batch, 120 / ((120 + critical - 1) / critical));
    EXPECT_EQ(rule.lr(critical), static_cast<double>(critical));
    EXPECT_NEAR(rule.lr(1000), 0.99 * 2000 / (1 + 999 * paper.top), 1e-7);

    KernelSgd sgd(model);
    const at::Tensor alpha = cyclic_targets(120).zero_();
    for (const int64_t first : {0, 90, 10, 40}) {
      const at::Tensor block = k.narrow(0, first, 30);
      const at::Tensor labels = cyclic_labels(120).narrow(0, first, 30);
      const at::Tensor g = block.mm(alpha).sub(cyclic_targets(120).narrow(0, first, 30));
      const LossSums sums = sgd.step(x.narrow(0, first, 30), labels, 15);
      EXPECT_NEAR(sums.loss, 0.5 * g.square().sum().item<double>(), 1e-8);
      EXPECT_EQ(sums.correct, block.mm(alpha).argmax(1).eq(labels).sum().item<int64_t>());
      alpha.narrow(0, first, 30).sub_(g, 0.5);
      alpha.index_add_(0, subsample,
                       paper.correction.mm(block.index_select(1, subsample).t()).mm(g), 0.5);
      // Float64 rounding, which the eigenvectors magnify by the inverse gaps of their eigenvalues.
      EXPECT_LT(largest_gap(sgd.weights(), alpha), 1e-9) << "gaussian: " << gaussian;
    }
  }
}

// The matrix's least eigenvalue is about 0.7, so an epoch divides the error by more than 3.
TEST(EigenPro, ReachesTheDirectSolutionWithItsOwnBatchAndStep) {
  const at::Tensor x = normal_points(2000, 64, 2);
  const Model model = eigenpro_on(x, R"({"bandwidth": 4})");
  const StepRule rule = model.step_rule();
  ASSERT_EQ(2000 % rule.batch, 0);
  KernelSgd sgd(model);
  for (int epoch = 0; epoch < 10; ++epoch) {
    for (int64_t first = 0; first < 2000; first += rule.batch) {
      sgd.step(x.narrow(0, first, rule.batch), cyclic_labels(2000).narrow(0, first, rule.batch),
               rule.lr(rule.batch));
    }
  }
  const at::Tensor solution = at::linalg_solve(exact_kernel(x, x, 4), cyclic_targets(2000));
  const at::Tensor unseen = normal_points(100, 64, 3);
  EXPECT_LT(largest_gap(sgd.predict(unseen), exact_kernel(unseen, x, 4).mm(solution)), 1e-3);
  EXPECT_LT(largest_gap(sgd.predict(x), cyclic_targets(2000)), 1e-3);
}

TEST(EigenPro, TheBatchFollowsTheSpectrumAndTheMemory) {
  const at::Tensor x = normal_points(300, 8, 4);
  // Distances are near the default bandwidth, so the top eigenvalue is a little above 1/e.
  EXPECT_EQ(eigenpro_on(x, R"({"precondition": false})").step_rule().batch, 3);
  EXPECT_GE(eigenpro_on(x, "{}").step_rule().batch, 30);
  // The paper's rule for a batch of 20.5, and as much again in reserve.
  const double bytes = 2 * 8 * ((8 + 3 * kKernelClasses + 20.5 + 1) * 300 + 1000 * 300);
  EXPECT_EQ(eigenpro_on(x, "{}", bytes).step_rule().batch, 20);
}

TEST(EigenPro, ThePlainKernelsCriticalBatchIsTheInverseOfItsTopEigenvalue) {
  const at::Tensor x = normal_points(480, 8, 7);
  const at::Tensor values = std::get<0>(at::linalg_eigh(exact_kernel(x, x, 1.25).div(480)));
  const auto top = values.max().item<double>();
  ASSERT_EQ(static_cast<int64_t>(1 / top), 14);
  const Model model = eigenpro_on(x, R"({"bandwidth": 1.25, "precondition": false})");
  const StepRule rule = model.step_rule();
  EXPECT_EQ(rule.batch, 15);
  EXPECT_EQ(rule.lr(15), 15);
  EXPECT_NEAR(rule.lr(16), 0.99 * 32 / (1 + 15 * top), 1e-6);
}

// With whole matrices, the error falls below 1% in 5 epochs with the preconditioner.
TEST(EigenPro, TenTimesThePlainBatchNeedsFewerEpochs) {
  const at::Tensor x = normal_points(480, 8, 7);
  const auto error_after_eight_epochs = [&x](const Model& model) {
    const StepRule rule = model.step_rule();
    KernelSgd sgd(model);
    for (int64_t seen = 0; seen < 8 * 480; seen += rule.batch) {
      sgd.step(x.narrow(0, seen % 480, rule.batch),
               cyclic_labels(480).narrow(0, seen % 480, rule.batch), rule.lr(rule.batch));
    }
    return std::sqrt(sgd.predict(x).sub(cyclic_targets(480)).square().sum().item<double>() / 480);
  };
  const Model plain = eigenpro_on(x, R"({"bandwidth": 1.25, "precondition": false})");
  const Model adapted = eigenpro_on(x, R"({"bandwidth": 1.25})");
  EXPECT_GE(adapted.step_rule().batch, 10 * plain.step_rule().batch);
  EXPECT_LT(error_after_eight_epochs(adapted), 0.01);
  EXPECT_GT(error_after_eight_epochs(plain), 0.01);
}

TEST(EigenPro, EqualSamplesShareACentre) {
  const at::Tensor x = normal_points(3, 4, 5).repeat({2, 1});
  const Model model = eigenpro_on(x, R"({"precondition": false})");
  KernelSgd sgd(model);
  sgd.step(x, cyclic_labels(6), 6);
  EXPECT_EQ(largest_gap(sgd.weights().narrow(0, 0, 3), cyclic_targets(3).mul(2)), 0);
  EXPECT_EQ(sgd.weights().narrow(0, 3, 3).abs().sum().item<double>(), 0);
}

TEST(EigenPro, BadInputNamesItsKey) {
  const at::Tensor x = normal_points(6, 4, 6);
  EXPECT_EQ(caught([&] { eigenpro_on(x, R"({"kernel": "cubic"})"); }).key(), "kernel");
  EXPECT_EQ(caught([&] { eigenpro_on(x.mul(0), "{}"); }).key(), "bandwidth");
  const Model model = eigenpro_on(x, "{}");
  KernelSgd sgd(model);
  EXPECT_EQ(caught([&] { sgd.step(x.add(1), cyclic_labels(6), 1); }).key(), "data");
}

}  // namespace
}  // namespace millrace::testing
