#include <gtest/gtest.h>

#include "tests/planning/rule/rule_world.h"

namespace millrace {
namespace {

WorldConfig cdd_config(int num_members) {
  WorldConfig config;
  config.num_members = num_members;
  config.initial = {1, -2, 3, 0.5};
  config.momentum = 0.9;
  config.decay = 0.01;
  config.order = Order::kRandom;
  config.gradient = [](int member, int64_t step, const Values& weights) {
    Values sums;
    for (const double weight : weights) {
      sums.push_back(weight * (member + 1) - static_cast<double>(step % 3));
    }
    return sums;
  };
  return config;
}

// The order of the original code: descend, compute, exchange.
TEST(Cdd, EqualsTheOriginalLoopWithAFinalDescent) {
  const WorldConfig config = cdd_config(2);
  Values weights = config.initial;
  std::vector<Values> velocity(2, Values(4));
  const auto descend = [&] {
    for (std::size_t i = 0; i < 4; ++i) {
      weights[i] -= config.lr * (velocity[0][i] + velocity[1][i]) / 2;
    }
  };
  for (int64_t step = 0; step < 50; ++step) {
    descend();
    for (std::size_t member = 0; member < 2; ++member) {
      const Values gradient = config.gradient(static_cast<int>(member), step, weights);
      for (std::size_t i = 0; i < 4; ++i) {
        velocity[member][i] = 0.9 * velocity[member][i] + gradient[i] + 0.01 * weights[i];
      }
    }
  }
  descend();
  RuleWorld world("cdd", Value::map(), config);
  world.run(50);
  EXPECT_LT(distance(world.settled(), weights), 1e-13);
  EXPECT_EQ(world.counts(1).reduced_elements, 50 * 4);
}

TEST(Cdd, EqualsBspWithChangingBatchesAndLearningRate) {
  for (const int members : {1, 2, 3, 5}) {
    WorldConfig config = cdd_config(members);
    config.own_samples = [](int member, int64_t step) {
      return member == 0 ? 2.0 : static_cast<double>((member + step) % 3);
    };
    config.lr_at = [](int64_t step) { return step < 20 ? 0.1 : 0.01; };
    RuleWorld world("cdd", Value::map(), config);
    RuleWorld bsp("bsp", Value::map(), config);
    world.run(50);
    bsp.run(50);
    EXPECT_LT(distance(world.settled(), bsp.settled()), 1e-13) << members;
  }
}

}  // namespace
}  // namespace millrace
