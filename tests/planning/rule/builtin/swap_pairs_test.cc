#include <gtest/gtest.h>

#include <set>

#include "tests/base/caught.h"
#include "tests/planning/rule/rule_world.h"

namespace millrace {
namespace {

Value swap_every(int tau) {
  Value options = Value::map();
  options.set("tau", Value::of(tau));
  return options;
}

// With a learning rate of 0, a model's weights stay the number of the member that had it first.
TEST(Swap, ExchangesWholeModelsInPairsThatChange) {
  for (const int members : {2, 3, 4, 5}) {
    WorldConfig config;
    config.num_members = members;
    config.lr = 0;
    config.order = Order::kRandom;
    RuleWorld world("swap", swap_every(1), config);
    std::set<int> partners_of_first;
    for (int round = 0; round < 60; ++round) {
      for (int member = 0; member < members; ++member) {
        world.set_weights(member, Values(4, member));
      }
      world.run(1);
      int unpaired = 0;
      for (int member = 0; member < members; ++member) {
        const auto partner = static_cast<int>(world.weights(member)[0]);
        EXPECT_EQ(world.weights(partner), Values(4, member));
        unpaired += partner == member ? 1 : 0;
      }
      EXPECT_EQ(unpaired, members % 2);
      EXPECT_EQ(world.settled(), world.weights(0));
      partners_of_first.insert(static_cast<int>(world.weights(0)[0]));
    }
    EXPECT_EQ(static_cast<int>(partners_of_first.size()), members - 1 + members % 2);
  }
}

TEST(Swap, StepsLocallyAndCountsItsPeriodAcrossSegments) {
  WorldConfig config;
  config.lr = 1;
  config.gradient = [](int member, int64_t, const Values&) { return Values(4, member + 1); };
  RuleWorld world("swap", swap_every(3), config);
  world.run(2);
  world.run(2);
  EXPECT_EQ(world.weights(0), Values(4, -(3 * 2 + 1)));
  EXPECT_EQ(world.weights(1), Values(4, -(3 * 1 + 2)));
  EXPECT_EQ(world.counts(0).elements, 4);
}

TEST(Swap, RejectsAPeriodOfZero) {
  EXPECT_EQ(caught([] { RuleWorld("swap", swap_every(0), WorldConfig{}); }).key(), "rule.tau");
}

}  // namespace
}  // namespace millrace
