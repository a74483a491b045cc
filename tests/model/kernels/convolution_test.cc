#include "millrace/model/kernels/convolution.h"

#include <gtest/gtest.h>

#include "millrace/model/kernels/parallel.h"
#include "tests/model/kernels/reference.h"

namespace millrace::kernels {
namespace {

// The definition, in float64.
struct ExactConvolution {
  ExactConvolution(const ConvShape& shape, Draws& draws)
      : s(shape),
        input(draws.floats(s.batch * s.in_channels * s.in_pixels(), 1)),  // as after a ReLU
        weight(draws.floats(s.out_channels * s.in_channels * s.taps())),
        bias(draws.floats(draws.flag() ? s.out_channels : 0)),
        gradient(draws.floats(s.batch * s.out_channels * s.out_pixels())),
        output(gradient.size()),
        input_gradient(input.size()),
        sum(weight.begin(), weight.end()) {
    for (int64_t out = 0; out < std::ssize(output); ++out) {
      const int64_t channel = out / s.out_pixels() % s.out_channels;
      output[out] = bias.empty() ? 0 : bias[channel];
      for (int64_t tap = 0; tap < s.taps(); ++tap) {
        add_tap(out, channel, tap);
      }
    }
  }

  void add_tap(int64_t out, int64_t channel, int64_t tap) {
    const auto position = [](const ConvAxis& axis, int64_t at, int64_t offset) {
      return at * axis.stride + offset * axis.dilation - axis.padding;
    };
    const int64_t y =
        position(s.height, out % s.out_pixels() / s.width.out(), tap / s.width.kernel);
    const int64_t x = position(s.width, out % s.width.out(), tap % s.width.kernel);
    if (y < 0 || y >= s.height.size || x < 0 || x >= s.width.size) {
      return;
    }
    const int64_t image = out / s.out_pixels() / s.out_channels;
    for (int64_t c = 0; c < s.in_channels; ++c) {
      const int64_t in = (image * s.in_channels + c) * s.in_pixels() + y * s.width.size + x;
      const int64_t w = (channel * s.in_channels + c) * s.taps() + tap;
      output[out] += double{input[in]} * weight[w];
      input_gradient[in] += double{gradient[out]} * weight[w];
      sum[w] += double{gradient[out]} * input[in];
    }
  }

  void expect_kernels_within(double tolerance, bool winograd) const {
    for (const InstructionSet set : instruction_sets()) {
      SCOPED_TRACE(name_of(set));
      std::vector<float> found(output.size(), NAN);
      (winograd ? winograd_forward : direct_forward)
          .on(set)(s, input.data(), weight.data(), bias.empty() ? nullptr : bias.data(),
                   found.data());
      EXPECT_LE(relative_error(found, output), tolerance);
      found = std::vector<float>(input.size(), NAN);
      (winograd ? winograd_input_gradient : direct_input_gradient)
          .on(set)(s, gradient.data(), weight.data(), found.data());
      EXPECT_LE(relative_error(found, input_gradient), tolerance);
      found = std::vector<float>(weight);
      (winograd ? winograd_weight_gradient : direct_weight_gradient)
          .on(set)(s, input.data(), gradient.data(), found.data());
      EXPECT_LE(relative_error(found, sum), tolerance);
    }
  }

  ConvShape s;
  std::vector<float> input;
  std::vector<float> weight;
  std::vector<float> bias;
  std::vector<float> gradient;
  std::vector<double> output;
  std::vector<double> input_gradient;
  std::vector<double> sum;  // the weight's gradient, added to the weight
};

constexpr double kDirectTolerance = 3e-6;
constexpr double kWinogradTolerance = 2e-5;

ConvAxis with_random_size(ConvAxis axis, Draws& draws) {
  axis.size = std::max<int64_t>(1, axis.span() - 2 * axis.padding) + draws.between(0, 8);
  return axis;
}

ConvShape square(int64_t batch, int64_t in, int64_t out, int64_t size, int64_t kernel,
                 int64_t stride = 1) {
  const ConvAxis axis{size, kernel, stride, kernel / 2};
  return {batch, in, out, axis, axis};
}

TEST(ConvolutionKernel, DirectAgreesWithFloat64ForAnyGeometry) {
  for (uint64_t trial = 0; trial < 150; ++trial) {
    SCOPED_TRACE(trial);
    Draws draws(trial);
    const auto axis = [&draws] {
      return with_random_size(
          {1, draws.between(1, 4), draws.between(1, 3), draws.between(0, 3), draws.between(1, 2)},
          draws);
    };
    const int64_t most = trial % 5 == 0 ? 70 : 26;
    const ConvShape shape{draws.between(1, 3), draws.between(1, most), draws.between(1, most),
                          axis(), axis()};
    ExactConvolution(shape, draws).expect_kernels_within(kDirectTolerance, /*winograd=*/false);
  }
}

TEST(ConvolutionKernel, WinogradAgreesWithFloat64ForAnySizeAndPadding) {
  for (uint64_t trial = 0; trial < 60; ++trial) {
    SCOPED_TRACE(trial);
    Draws draws(trial);
    const auto axis = [&] {
      return with_random_size({1, trial % 2 == 0 ? 3 : 5, 1, draws.between(0, 5)}, draws);
    };
    const ConvShape shape{draws.between(1, 3), draws.between(1, 26), draws.between(1, 26), axis(),
                          axis()};
    ASSERT_TRUE(winograd_applies(shape));
    ExactConvolution(shape, draws).expect_kernels_within(kWinogradTolerance, /*winograd=*/true);
  }
}

// Several chunks of images, blocks of tiles and blocks of channels, with uneven last ones.
TEST(ConvolutionKernel, BothAgreeWithFloat64AcrossTheirBlocks) {
  Draws draws(0);
  for (const ConvShape& shape :
       {square(2, 3, 5, 50, 3), square(37, 2, 3, 7, 5), square(1, 290, 150, 3, 3),
        square(131, 90, 70, 1, 3), square(11, 3, 4, 15, 7, 2)}) {
    SCOPED_TRACE(shape.batch);
    const ExactConvolution exact(shape, draws);
    exact.expect_kernels_within(kDirectTolerance, /*winograd=*/false);
    if (winograd_applies(shape)) {
      exact.expect_kernels_within(kWinogradTolerance, /*winograd=*/true);
    }
  }
}

// Convolutions of one shape as the groups of one with channels-last images.
struct ExactGroups {
  ExactGroups(ConvShape shape, int64_t count, Draws& draws) {
    for (int64_t g = 0; g < count; ++g) {
      ExactConvolution& group = groups.emplace_back(shape, draws);
      group.bias.resize(shape.out_channels);
    }
    shape.groups = count;
    s = with_channels_last(shape);
  }

  // From [groups][batch, channels, pixels] to [batch, pixels, groups, channels].
  template <typename T>
  std::vector<T> joined(std::vector<T> ExactConvolution::*member, int64_t batch = 1,
                        int64_t pixels = 1) const {
    std::vector<T> all;
    for (int64_t p = 0; p < batch * pixels; ++p) {
      for (const ExactConvolution& group : groups) {
        const int64_t channels = std::ssize(group.*member) / batch / pixels;
        for (int64_t c = 0; c < channels; ++c) {
          all.push_back((group.*member)[(p / pixels * channels + c) * pixels + p % pixels]);
        }
      }
    }
    return all;
  }

  std::array<std::vector<float>, 3> run(InstructionSet set, const Threads& threads,
                                        bool winograd) const {
    const auto choose = [&](const auto& depthwise, const auto& transformed, const auto& direct) {
      return &(depthwise_applies(s) ? depthwise : winograd ? transformed : direct).on(set);
    };
    const auto input = joined(&ExactConvolution::input, s.batch, s.in_pixels());
    const auto gradient = joined(&ExactConvolution::gradient, s.batch, s.out_pixels());
    const auto weight = joined(&ExactConvolution::weight);
    std::array found = {std::vector<float>(gradient.size(), NAN),
                        std::vector<float>(input.size(), NAN), weight};
    parallel_conv_forward(threads, choose(depthwise_forward, winograd_forward, direct_forward), s,
                          input.data(), weight.data(), joined(&ExactConvolution::bias).data(),
                          found[0].data());
    parallel_conv_input_gradient(
        threads, choose(depthwise_input_gradient, winograd_input_gradient, direct_input_gradient),
        s, gradient.data(), weight.data(), found[1].data());
    parallel_conv_weight_gradient(
        threads,
        choose(depthwise_weight_gradient, winograd_weight_gradient, direct_weight_gradient), s,
        input.data(), gradient.data(), found[2].data());
    return found;
  }

  void expect_right_on_any_threads(bool winograd) const {
    const Threads three{3, [](int64_t parts, const Threads::Part& part) {
                          while (parts-- > 0) {
                            part(parts);
                          }
                        }};
    const double tolerance = winograd ? kWinogradTolerance : kDirectTolerance;
    for (const InstructionSet set : instruction_sets()) {
      SCOPED_TRACE(name_of(set));
      const auto found = run(set, {}, winograd);
      EXPECT_LE(
          relative_error(found[0], joined(&ExactConvolution::output, s.batch, s.out_pixels())),
          tolerance);
      EXPECT_LE(relative_error(found[1],
                               joined(&ExactConvolution::input_gradient, s.batch, s.in_pixels())),
                tolerance);
      EXPECT_LE(relative_error(found[2], joined(&ExactConvolution::sum)), tolerance);
      EXPECT_TRUE(found == run(set, three, winograd));
    }
  }

  ConvShape s;
  std::vector<ExactConvolution> groups;
};

TEST(ConvolutionKernel, ChannelsLastAgreesWithFloat64ForAnyGeometryAndGroups) {
  for (uint64_t trial = 0; trial < 300; ++trial) {
    SCOPED_TRACE(trial);
    Draws draws(trial);
    const auto axis = [&draws] {
      return with_random_size(
          {1, draws.between(1, 4), draws.between(1, 3), draws.between(0, 3), draws.between(1, 2)},
          draws);
    };
    const bool narrow = trial % 3 > 0;
    const int64_t in = narrow ? 1 << draws.between(0, 3) : draws.between(1, 26);
    const ConvShape shape{draws.between(1, 4), in, narrow ? in : draws.between(1, 26), axis(),
                          axis()};
    ExactGroups(shape, narrow ? draws.between(2, 40 / in) : draws.between(1, 2), draws)
        .expect_right_on_any_threads(/*winograd=*/false);
  }
}

// Divided by samples, groups and either side's channels, and with partial sums.
TEST(ConvolutionKernel, ChannelsLastAgreesWithFloat64AcrossBlocksAndThreads) {
  Draws draws(0);
  for (const auto& [shape, groups] :
       std::vector<std::pair<ConvShape, int64_t>>{{square(1, 64, 150, 5, 3), 1},
                                                  {square(2, 70, 64, 9, 3, 2), 1},
                                                  {square(5, 3, 20, 25, 3), 1},
                                                  {square(1, 16, 16, 9, 5), 3},
                                                  {square(5, 20, 24, 25, 1), 1},
                                                  {square(5, 1, 1, 23, 7), 36},
                                                  {square(1, 4, 4, 57, 3, 2), 13}}) {
    SCOPED_TRACE(shape.in_channels);
    const ExactGroups exact(shape, groups, draws);
    exact.expect_right_on_any_threads(/*winograd=*/false);
    if (winograd_applies(shape)) {
      exact.expect_right_on_any_threads(/*winograd=*/true);
    }
  }
}

TEST(ConvolutionKernel, WinogradIsChosenOnlyWhereItsTransformsPay) {
  EXPECT_TRUE(winograd_is_faster(square(16, 64, 64, 28, 3)));
  EXPECT_TRUE(winograd_is_faster(square(16, 512, 512, 4, 3)));
  EXPECT_TRUE(winograd_is_faster(square(64, 20, 50, 14, 5)));
  EXPECT_FALSE(winograd_is_faster(square(16, 3, 64, 28, 3)));
  EXPECT_FALSE(winograd_is_faster(square(1, 512, 512, 2, 3)));
  EXPECT_FALSE(winograd_is_faster(square(16, 64, 64, 28, 3, 2)));
  EXPECT_FALSE(winograd_is_faster(square(16, 64, 64, 28, 1)));
}

}  // namespace
}  // namespace millrace::kernels
