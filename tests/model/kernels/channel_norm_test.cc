#include "millrace/model/kernels/channel_norm.h"

#include <gtest/gtest.h>

#include <numbers>

#include "tests/model/kernels/reference.h"

namespace millrace::kernels {
namespace {

constexpr double kChannelNormTolerance = 3e-6;

// The value and the slope.
std::pair<double, double> exact_norm_activation(NormActivation activation, double x) {
  const double gate = 1 / (1 + std::exp(-x));
  const double below = std::erfc(-x / std::numbers::sqrt2) / 2;
  switch (activation.kind) {
    case NormActivationKind::kNone:
      break;
    case NormActivationKind::kRelu:
      return {std::max(x, 0.0), x > 0};
    case NormActivationKind::kHardtanh:
      return {std::clamp<double>(x, activation.low, activation.high),
              x > activation.low && x < activation.high};
    case NormActivationKind::kLeakyRelu:
      return {x > 0 ? x : x * activation.low, x > 0 ? 1 : activation.low};
    case NormActivationKind::kHardswish:
      return {x * std::clamp(x + 3, 0.0, 6.0) / 6, std::abs(x) < 3 ? x / 3 + 0.5 : x > 0};
    case NormActivationKind::kSilu:
      return {x * gate, gate * (1 + x * (1 - gate))};
    case NormActivationKind::kGelu:
      return {x * below, below + x * std::exp(-x * x / 2) / std::sqrt(2 * std::numbers::pi)};
  }
  return {x, 1};
}

template <typename T>
void expect_norm_result(const std::vector<T>& found, const std::vector<double>& expected) {
  EXPECT_LE(relative_error({found.begin(), found.end()}, expected), kChannelNormTolerance);
}

TEST(ChannelNormKernel, MomentsAndSumsAgreeWithFloat64DespiteALargeMean) {
  for (uint64_t trial = 0; trial < 40; ++trial) {
    SCOPED_TRACE(trial);
    Draws draws(trial);
    const PixelRows size{draws.between(1, trial % 4 == 0 ? 9 : 900), draws.between(1, 40)};
    const auto input = draws.floats(size.pixels * size.channels, draws.flag() ? 1e4 : 0);
    std::vector exact(3, std::vector<double>(size.channels));
    for (int64_t i = 0; i < std::ssize(input); ++i) {
      exact[0][i % size.channels] += input[i] / static_cast<double>(size.pixels);
      exact[2][i % size.channels] += double{input[i]} * input[i];
    }
    for (int64_t i = 0; i < std::ssize(input); ++i) {
      exact[1][i % size.channels] += std::pow(input[i] - exact[0][i % size.channels], 2);
    }
    for (const InstructionSet set : instruction_sets()) {
      std::vector found(3, std::vector<double>(size.channels));
      pixel_moments.on(set)(size, input.data(), found[0].data(), found[1].data());
      add_pixel_sums.on(set)(size, input.data(), input.data(), found[2].data());
      for (const int k : {0, 1, 2}) {
        expect_norm_result(found[k], exact[k]);
      }
    }
  }
}

TEST(ChannelNormKernel, EveryActivationAndItsGradientsAgreeWithFloat64) {
  for (int trial = 0; trial < 42; ++trial) {
    SCOPED_TRACE(trial);
    Draws draws(trial);
    const PixelRows size{draws.between(1, 150), draws.between(1, 40)};
    const int64_t count = size.pixels * size.channels;
    const auto input = draws.floats(count);
    const auto residual = draws.floats(count);
    const auto gradient = draws.floats(count);
    const auto mean = draws.floats(size.channels);
    const auto scale = draws.floats(size.channels, 3);
    const auto shift = draws.floats(size.channels);
    const ChannelNorm norm{size,
                           input.data(),
                           {mean.data(), scale.data(), shift.data()},
                           {static_cast<NormActivationKind>(trial % 7), 0.25F, 2}};
    const bool adds = trial % 14 < 2;
    std::vector images(2, std::vector<double>(count));
    std::vector sums(2, std::vector<double>(size.channels));
    for (int64_t i = 0; i < count; ++i) {
      const int64_t c = i % size.channels;
      const double centered = double{input[i]} - mean[c];
      const double affine = centered * scale[c] + shift[c];
      const auto [value, slope] =
          exact_norm_activation(norm.activation, affine + (adds ? residual[i] : 0));
      images[0][i] = value;
      images[1][i] = affine + scale[c] * slope * gradient[i];
      sums[0][c] += slope * gradient[i];
      sums[1][c] += slope * gradient[i] * centered;
    }
    for (const InstructionSet set : instruction_sets()) {
      std::vector<float> output(count, NAN);
      std::vector<float> inner = gradient;
      std::vector found(2, std::vector<double>(size.channels));
      normalize_pixels.on(set)(norm, adds ? residual.data() : nullptr, output.data());
      add_norm_gradient_sums.on(set)(norm, {inner.data(), adds ? output.data() : nullptr,
                                            inner.data(), found[0].data(), found[1].data()});
      norm_input_gradient.on(set)(norm, scale.data(), inner.data(), inner.data());
      expect_norm_result(output, images[0]);
      expect_norm_result(inner, images[1]);
      expect_norm_result(found[0], sums[0]);
      expect_norm_result(found[1], sums[1]);
    }
  }
}

}  // namespace
}  // namespace millrace::kernels
