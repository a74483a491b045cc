#include "millrace/model/kernels/row_norm.h"

#include <gtest/gtest.h>

#include "tests/model/kernels/reference.h"

namespace millrace::kernels {
namespace {

constexpr float kNormEpsilon = 0.01F;

// The definition, in float64.
struct ExactRowNorm {
  ExactRowNorm(const RowNorm& norm, const float* bias, const float* gradient)
      : of_weight(norm.width), of_bias(norm.width) {
    const auto mean_of = [&norm](const auto& term) {
      double sum = 0;
      for (int64_t j = 0; j < norm.width; ++j) {
        sum += term(j);
      }
      return sum / static_cast<double>(norm.width);
    };
    const auto weight = [&norm](int64_t j) {
      return norm.weight == nullptr ? 1.0 : norm.weight[j];
    };
    for (int64_t i = 0; i < norm.rows; ++i) {
      const float* x = static_cast<const float*>(norm.input) + i * norm.width;
      const float* g = gradient + i * norm.width;
      const double mean = norm.means == nullptr ? 0 : mean_of([&](int64_t j) { return x[j]; });
      const double deviation =
          std::sqrt(mean_of([&](int64_t j) { return std::pow(x[j] - mean, 2); }) + kNormEpsilon);
      const auto normalized = [&](int64_t j) { return (x[j] - mean) / deviation; };
      const auto weighted = [&](int64_t j) { return g[j] * weight(j); };
      const double offset = norm.means == nullptr ? 0 : mean_of(weighted);
      const double slope = mean_of([&](int64_t j) { return weighted(j) * normalized(j); });
      for (int64_t j = 0; j < norm.width; ++j) {
        output.push_back(normalized(j) * weight(j) + (bias == nullptr ? 0 : bias[j]));
        of_input.push_back((weighted(j) - offset - normalized(j) * slope) / deviation);
        of_weight[j] += g[j] * normalized(j);
        of_bias[j] += g[j];
      }
    }
  }

  std::vector<double> output;
  std::vector<double> of_input;
  std::vector<double> of_weight;
  std::vector<double> of_bias;
};

TEST(RowNormKernel, AgreesWithFloat64InTwoParts) {
  constexpr double kTolerance = 2e-6;
  for (uint64_t trial = 0; trial < 40; ++trial) {
    Draws draws(trial);
    const int64_t rows = draws.between(1, trial % 10 == 1 ? 3000 : 70);
    const int64_t width = draws.between(1, trial % 10 == 0 ? 5000 : 100);
    const std::vector<float> input = draws.floats(rows * width, 2);
    const std::vector<float> gradient = draws.floats(rows * width);
    const std::vector<float> affine = draws.floats(2 * width);
    const float* bias = draws.flag() ? affine.data() + width : nullptr;
    std::vector<float> statistics(2 * rows);
    const RowNorm norm{rows,
                       width,
                       input.data(),
                       draws.flag() ? affine.data() : nullptr,
                       draws.flag() ? statistics.data() + rows : nullptr,
                       statistics.data()};
    const ExactRowNorm exact(norm, bias, gradient.data());
    const auto halves = [](int64_t count) {
      return std::vector<WorkRange>{{1, count / 2, count - count / 2}, {0, 0, count / 2}};
    };
    for (const InstructionSet set : instruction_sets()) {
      SCOPED_TRACE(::testing::Message() << name_of(set) << ", trial " << trial);
      std::vector<float> output(input.size(), NAN);
      std::vector<float> of_input = output;
      std::vector<float> of_weight(width, NAN);
      std::vector<float> of_bias = of_weight;
      for (const WorkRange part : halves(rows)) {
        row_norm_forward.on(set)(norm, bias, kNormEpsilon, output.data(), part);
        row_norm_backward.on(set)(norm, gradient.data(), of_input.data(), part);
      }
      for (const WorkRange part : halves(width)) {
        row_norm_weight_gradients.on(set)(norm, gradient.data(), of_weight.data(), of_bias.data(),
                                          part);
      }
      EXPECT_LE(relative_error(output, exact.output), kTolerance);
      EXPECT_LE(relative_error(of_input, exact.of_input), kTolerance);
      EXPECT_LE(relative_error(of_weight, exact.of_weight), kTolerance);
      EXPECT_LE(relative_error(of_bias, exact.of_bias), kTolerance);
    }
  }
}

}  // namespace
}  // namespace millrace::kernels
