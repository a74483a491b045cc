#include <gtest/gtest.h>

#include <cmath>
#include <functional>

#include "tests/base/caught.h"
#include "tests/planning/rule/rule_world.h"

namespace millrace {
namespace {

// Three leading elements, a 20 x 37 matrix, and a 2 x 4 matrix that is too small to compress.
constexpr WeightMatrix kLarge{3, 20, 37};
constexpr WeightMatrix kSmall{743, 2, 4};
constexpr int64_t kAllElements = 751;

RuleWorld::Factory powersgd_of(int rank, int warmup = 0) {
  return [=](RuleConfig config) {
    Value options = Value::map();
    options.set("rank", Value::of(rank));
    options.set("warmup", Value::of(warmup));
    config.options = settle_rule(find_rule("powersgd"), options);
    config.matrices = {kLarge, kSmall};
    return find_rule("powersgd").make(config);
  };
}

WorldConfig powersgd_config(int num_members) {
  WorldConfig config;
  config.num_members = num_members;
  config.num_elements = kAllElements;
  config.order = Order::kRandom;
  return config;
}

Values gradient_with(const std::function<double(double row, double column)>& element) {
  Values values(kAllElements, 1);
  for (int64_t row = 0; row < kLarge.rows; ++row) {
    for (int64_t column = 0; column < kLarge.columns; ++column) {
      values[static_cast<std::size_t>(kLarge.offset + row * kLarge.columns + column)] =
          element(static_cast<double>(row), static_cast<double>(column));
    }
  }
  return values;
}

// sin(a + b) has rank 2. The first gradients are zero, which must not leave Q at zero.
TEST(PowerSgd, EqualsBspIfTheSummedGradientHasLowRank) {
  for (const bool is_double : {true, false}) {
    WorldConfig config = powersgd_config(3);
    config.is_double = is_double;
    config.gradient = [](int member, int64_t step, const Values&) {
      const double size = step < 2 ? 0 : member + 1;
      return gradient_with(
          [&](double row, double column) { return size * std::sin(row + column); });
    };
    RuleWorld bsp("bsp", Value::map(), config);
    bsp.run(6);
    for (const int rank : {2, 4}) {
      RuleWorld world(powersgd_of(rank), false, config);
      world.run(6);
      EXPECT_LT(distance(world.settled(), bsp.settled()), is_double ? 1e-12 : 1e-4) << rank;
    }
  }
}

// The singular values are 4 and 1. The first update has a random Q, and the error then holds what
// it missed; with a zero gradient, the second update of rank 1 applies exactly that.
TEST(PowerSgd, AppliesWhatItMissedInLaterUpdates) {
  WorldConfig config = powersgd_config(2);
  config.gradient = [](int, int64_t step, const Values&) {
    return gradient_with([&](double row, double column) {
      return step > 0 || row != column || row > 1 ? 0 : 4 - 3 * row;
    });
  };
  RuleWorld world(powersgd_of(1), false, config);
  RuleWorld bsp("bsp", Value::map(), config);
  world.run(1);
  bsp.run(1);
  EXPECT_GT(distance(world.settled(), bsp.settled()), 0.04);  // lr x 1 over at most 4 elements
  world.run(1);
  bsp.run(1);
  EXPECT_LT(distance(world.settled(), bsp.settled()), 1e-13);
}

TEST(PowerSgd, AppliedGradientsAndErrorsAddUpToAllGradients) {
  WorldConfig config = powersgd_config(3);
  config.own_samples = [](int member, int64_t step) {
    return static_cast<double>((member + step) % 4);
  };
  RuleWorld world(powersgd_of(2), false, config);
  RuleWorld bsp("bsp", Value::map(), config);
  world.run(15);
  bsp.run(15);
  Values weights = world.settled();
  EXPECT_GT(distance(weights, bsp.settled()), 0.01);
  for (int member = 0; member < 3; ++member) {
    EXPECT_EQ(world.weights(member), world.weights(0));
    const Values error = values_of(world.port(member).own_vector(0));
    for (std::size_t i = 0; i < weights.size(); ++i) {
      weights[i] -= config.lr * error[i];
    }
  }
  EXPECT_LT(distance(weights, bsp.settled()), 1e-13);
}

TEST(PowerSgd, SendsTheFactorsAndTheOtherElementsAfterADenseWarmUp) {
  RuleWorld world(powersgd_of(2, 3), false, powersgd_config(2));
  RuleWorld bsp("bsp", Value::map(), powersgd_config(2));
  world.run(3);
  bsp.run(3);
  EXPECT_EQ(world.weights(0), bsp.weights(0));
  world.run(5);
  EXPECT_EQ(world.counts(1).reduced_elements, 3 * kAllElements + 5 * (2 * (20 + 37) + 3 + 8));
  EXPECT_EQ(world.counts(1).reductions, 3 + 5 * 2);
}

TEST(PowerSgd, RejectsOptionsOutOfRange) {
  EXPECT_EQ(caught([] { RuleWorld(powersgd_of(0), false, WorldConfig{}); }).key(), "rule.rank");
  EXPECT_EQ(caught([] { RuleWorld(powersgd_of(1, -1), false, WorldConfig{}); }).key(),
            "rule.warmup");
}

}  // namespace
}  // namespace millrace
