#include "millrace/model/kernels/scan.h"

#include <gtest/gtest.h>

#include <functional>
#include <numeric>

#include "tests/model/kernels/reference.h"

namespace millrace::kernels {
namespace {

using ScanFloats = std::vector<std::vector<float>>;
using ScanDoubles = std::vector<std::vector<double>>;
// From the operands to the output and the final state.
using ScanDefinition = std::function<ScanDoubles(const ScanDoubles&)>;

ScanDoubles widened(const ScanFloats& arrays) {
  ScanDoubles result;
  for (const std::vector<float>& array : arrays) {
    result.emplace_back(array.begin(), array.end());
  }
  return result;
}

ScanFloats filled_like(ScanFloats arrays, float value) {
  for (std::vector<float>& array : arrays) {
    std::ranges::fill(array, value);
  }
  return arrays;
}

std::vector<float> scaled(std::vector<float> values, double factor) {
  for (float& value : values) {
    value *= static_cast<float>(factor);
  }
  return values;
}

// Compares some elements of each operand's gradient with central differences in float64.
void expect_gradients(const ScanDefinition& definition, const ScanFloats& operands,
                      const ScanFloats& seeds, const ScanFloats& found) {
  constexpr double kStep = 1e-5;
  ScanDoubles moved = widened(operands);
  const auto loss_with = [&](double& element, double step) {
    const double before = std::exchange(element, element + step);
    const ScanDoubles results = definition(moved);
    element = before;
    return std::inner_product(results[0].begin(), results[0].end(), seeds[0].begin(), 0.0) +
           std::inner_product(results[1].begin(), results[1].end(), seeds[1].begin(), 0.0);
  };
  Draws draws(0);
  for (std::size_t operand = 0; operand < moved.size(); ++operand) {
    double largest = 1;
    for (const float gradient : found[operand]) {
      ASSERT_TRUE(std::isfinite(gradient)) << "operand " << operand;
      largest = std::max<double>(largest, std::abs(gradient));
    }
    for (int sample = 0; sample < 4 && !moved[operand].empty(); ++sample) {
      const int64_t index = draws.between(0, std::ssize(moved[operand]) - 1);
      double& element = moved[operand][index];
      const double slope = (loss_with(element, kStep) - loss_with(element, -kStep)) / (2 * kStep);
      EXPECT_NEAR(found[operand][index], slope, 3e-6 * largest) << "operand " << operand;
    }
  }
}

// One head. The operands are query, key, value, log_decay, beta and the initial state.
ScanDoubles linear_definition(const LinearScan& s, const ScanDoubles& x) {
  std::vector<double> output(x[2].size());
  std::vector<double> state = x[5];
  for (int64_t t = 0; t < s.tokens; ++t) {
    std::vector<double> decay(s.key_width);
    for (int64_t i = 0; i < s.key_width; ++i) {
      decay[i] = std::exp(x[3][t * s.decay_width + i % s.decay_width]);
    }
    for (int64_t j = 0; j < s.value_width; ++j) {
      const double value = x[2][t * s.value_width + j];
      double error = value;
      for (int64_t i = 0; i < s.key_width; ++i) {
        state[i * s.value_width + j] *= decay[i];
        error -= state[i * s.value_width + j] * x[1][t * s.key_width + i];
      }
      const double written = x[4].empty() ? value : x[4][t] * error;
      for (int64_t i = 0; i < s.key_width; ++i) {
        state[i * s.value_width + j] += x[1][t * s.key_width + i] * written;
        output[t * s.value_width + j] += state[i * s.value_width + j] * x[0][t * s.key_width + i];
      }
    }
  }
  return {output, state};
}

TEST(LinearScanKernel, AgreesWithFloat64) {
  for (uint64_t trial = 0; trial < 16; ++trial) {
    Draws draws(trial);
    LinearScan s{.tokens = draws.between(1, 70),
                 .key_width = draws.between(1, 40),
                 .value_width = draws.between(1, 40)};
    s.decay_width = trial % 2 == 0 ? 1 : s.key_width;
    const bool has_beta = trial % 4 < 2;
    const double unit = 1 / std::sqrt(static_cast<double>(s.key_width));
    const ScanFloats x = {draws.floats(s.tokens * s.key_width),
                          scaled(draws.floats(s.tokens * s.key_width), unit),
                          draws.floats(s.tokens * s.value_width),
                          scaled(draws.floats(s.tokens * s.decay_width, 1), trial < 8 ? -0.02 : -3),
                          scaled(draws.floats(has_beta ? s.tokens : 0, 1), 0.5),
                          draws.floats(s.key_width * s.value_width)};
    s.query = x[0].data();
    s.key = x[1].data();
    s.value = x[2].data();
    s.log_decay = x[3].data();
    s.beta = has_beta ? x[4].data() : nullptr;
    s.initial_state = x[5].data();
    const ScanDefinition definition = std::bind_front(linear_definition, s);
    const ScanDoubles expected = definition(widened(x));
    const ScanFloats seeds = {draws.floats(std::ssize(x[2])), draws.floats(std::ssize(x[5]))};
    for (const InstructionSet set : instruction_sets()) {
      SCOPED_TRACE(testing::Message() << name_of(set) << ", trial " << trial);
      ScanFloats y = filled_like({x[2], x[5], x[2]}, NAN);
      linear_scan_forward.on(set)(s, {y[0].data(), y[1].data(), y[2].data()}, {0, 0, 1});
      EXPECT_LE(relative_error(y[0], expected[0]), 3e-6);
      EXPECT_LE(relative_error(y[1], expected[1]), 3e-6);
      ScanFloats found = filled_like(x, NAN);
      linear_scan_backward.on(set)(
          s, y[2].data(),
          {seeds[0].data(), seeds[1].data(), found[0].data(), found[1].data(), found[2].data(),
           found[3].data(), found[4].data(), found[5].data()},
          {0, 0, 1});
      expect_gradients(definition, x, seeds, found);
    }
  }
}

// The operands are query, key, value, step and rate.
ScanDoubles selective_definition(const SelectiveScan& s, const ScanDoubles& x) {
  std::vector<double> output(x[2].size());
  std::vector<double> states(s.batch * s.width * s.channels);
  for (int64_t row = 0; row < s.batch * s.tokens; ++row) {
    for (int64_t n = 0; n < s.width; ++n) {
      for (int64_t c = 0; c < s.channels; ++c) {
        double& state = states[(row / s.tokens * s.width + n) * s.channels + c];
        state *= std::exp(x[3][row * s.channels + c] * x[4][n * s.channels + c]);
        state += x[2][row * s.channels + c] * x[1][row * s.width + n];
        output[row * s.channels + c] += state * x[0][row * s.width + n];
      }
    }
  }
  return {output, states};
}

TEST(SelectiveScanKernel, AgreesWithFloat64) {
  for (uint64_t trial = 0; trial < 8; ++trial) {
    Draws draws(trial);
    SelectiveScan s{2, draws.between(1, 60), draws.between(2, 50), draws.between(1, 17)};
    const int64_t rows = s.batch * s.tokens;
    const ScanFloats x = {draws.floats(rows * s.width), draws.floats(rows * s.width),
                          draws.floats(rows * s.channels), draws.floats(rows * s.channels, 1),
                          scaled(draws.floats(s.width * s.channels, 1), trial < 4 ? -0.05 : -4)};
    s.query = x[0].data();
    s.key = x[1].data();
    s.value = x[2].data();
    s.step = x[3].data();
    s.rate = x[4].data();
    const ScanDefinition definition = std::bind_front(selective_definition, s);
    const ScanDoubles expected = definition(widened(x));
    const ScanFloats seeds = {draws.floats(std::ssize(x[2])),
                              draws.floats(std::ssize(expected[1]))};
    const int64_t cut = draws.between(1, s.channels - 1);
    for (const InstructionSet set : instruction_sets()) {
      SCOPED_TRACE(testing::Message() << name_of(set) << ", trial " << trial);
      ScanFloats y = filled_like(seeds, NAN);
      ScanFloats found = filled_like(x, 0);
      for (const WorkRange range : {WorkRange{0, 0, cut}, WorkRange{1, cut, s.channels - cut}}) {
        selective_scan_forward.on(set)(s, y[0].data(), y[1].data(), range);
        selective_scan_backward.on(set)(
            s,
            {seeds[0].data(), seeds[1].data(), found[0].data(), found[1].data(), found[2].data(),
             found[3].data(), found[4].data()},
            range);
      }
      EXPECT_LE(relative_error(y[0], expected[0]), 3e-6);
      EXPECT_LE(relative_error(y[1], expected[1]), 3e-6);
      expect_gradients(definition, x, seeds, found);
    }
  }
}

}  // namespace
}  // namespace millrace::kernels
