#include <gtest/gtest.h>

#include "tests/base/caught.h"
#include "tests/planning/rule/rule_world.h"

namespace millrace {
namespace {

Value diloco_options(int tau, double outer_lr = 0.7, double outer_momentum = 0.9) {
  Value options = Value::map();
  options.set("tau", Value::of(tau));
  options.set("outer_lr", Value::of(outer_lr));
  options.set("outer_momentum", Value::of(outer_momentum));
  return options;
}

WorldConfig diloco_config() {
  WorldConfig config;
  config.num_members = 3;
  config.initial = {1, -2, 3, 0.5};
  config.momentum = 0.5;
  config.order = Order::kRandom;
  config.own_samples = [](int member, int64_t step) {
    return member == 0 ? 2.0 : static_cast<double>((member + step) % 3);
  };
  config.gradient = [](int member, int64_t, const Values& weights) {
    Values sums;
    for (const double weight : weights) {
      sums.push_back(weight - member);
    }
    return sums;
  };
  return config;
}

// Gradients of 1 and 3 for two steps at rate 0.25 make the outer gradient 1 in every round. The
// outer velocity is 1, then 1.5, so the shared weights move by 0.5 x 1.5, then 0.5 x 1.75.
TEST(Diloco, TakesNesterovStepsOnTheMeanDisplacement) {
  WorldConfig config;
  config.lr = 0.25;
  config.gradient = [](int member, int64_t, const Values&) { return Values(4, 2 * member + 1); };
  RuleWorld world("diloco", diloco_options(2, 0.5, 0.5), config);
  world.run(4);
  EXPECT_EQ(world.weights(0), Values(4, -1.625));
  EXPECT_EQ(world.weights(1), Values(4, -1.625));
  EXPECT_EQ(world.counts(1).reduced_elements, 2 * 4);
  world.run(1);
  EXPECT_EQ(world.weights(1), Values(4, -1.625 - 0.75));
  EXPECT_EQ(world.settled(), Values(4, -1.625 - 0.5));
}

TEST(Diloco, WithAPlainOuterStepIsLocalSgd) {
  Value tau = Value::map();
  tau.set("tau", Value::of(4));
  RuleWorld local("local-sgd", tau, diloco_config());
  RuleWorld world("diloco", diloco_options(4, 1, 0), diloco_config());
  local.run(22);
  world.run(22);
  EXPECT_LT(distance(world.settled(), local.settled()), 1e-14);
}

TEST(Diloco, SegmentsAndEvaluationsChangeNoBit) {
  RuleWorld whole("diloco", diloco_options(4), diloco_config());
  whole.run(21);
  RuleWorld parts("diloco", diloco_options(4), diloco_config());
  for (const int64_t steps : {3, 5, 1, 12}) {
    parts.run(steps);
    parts.settled();
  }
  for (int member = 0; member < 3; ++member) {
    EXPECT_EQ(parts.weights(member), whole.weights(member));
  }
}

TEST(Diloco, RejectsOptionsOutOfRange) {
  const auto key_of = [](const Value& options) {
    return caught([&] { RuleWorld("diloco", options, WorldConfig{}); }).key();
  };
  EXPECT_EQ(key_of(diloco_options(0)), "rule.tau");
  EXPECT_EQ(key_of(diloco_options(1, 0)), "rule.outer_lr");
  EXPECT_EQ(key_of(diloco_options(1, 1, 1)), "rule.outer_momentum");
}

}  // namespace
}  // namespace millrace
