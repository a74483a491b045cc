// Step times of rules that send less, where only the link between two hosts takes time.
#include <gtest/gtest.h>

#include "tests/planning/sim/rule_testing.h"

namespace millrace {
namespace {

constexpr int64_t kLinkModelBytes = 4'000'000;

// In units of the time that the whole model takes on the link.
double link_step(const std::string& rule, int per_host, const StageCost& cost) {
  Cluster cluster = testing::network(per_host, 1e18, 0);
  cluster.levels.push_back(testing::network(2, kLinkModelBytes, 0).levels.front());
  const LoweredSchedule lowered = testing::flat(2 * per_host);
  return simulate({.lowered = lowered,
                   .costs = {cost},
                   .cluster = cluster,
                   .rule = rule,
                   .num_steps = 60})
      .step_s;
}

// An all-reduce crosses the link once, in both directions at the same time. A server's reply can
// only follow the push, and every remote replica has its own messages. With two of them, one reply
// overlaps with the other's next push, which leaves three messages in sequence.
TEST(SlowLink, SlimsMessagesFollowEachOtherWhereAnAllReduceUsesBothDirections) {
  const StageCost cost = testing::stage(1e-9, 1e-9, 0, kLinkModelBytes);
  constexpr double kMessage = 0.15 + 2 * 0.15;  // the core, and the explorers with their indices
  EXPECT_NEAR(link_step("bsp", 1, cost), 1, 1e-3);
  EXPECT_NEAR(link_step("server-sync", 1, cost), 2, 1e-3);
  EXPECT_NEAR(link_step("slim", 1, cost), 2 * kMessage, 1e-3);
  EXPECT_NEAR(link_step("server-sync", 2, cost), 3, 1e-3);
  EXPECT_NEAR(link_step("slim", 2, cost), 3 * kMessage, 1e-3);
}

TEST(SlowLink, PowerSgdSendsTheFactorsOfTheProfilesMatrices) {
  Profile profile;
  profile.samples_per_microbatch = 1;
  profile.layers.resize(2);
  profile.layers[0].name = "linear";
  profile.layers[0].weight_shape = {400, 899};
  profile.layers[0].parameter_bytes = 4 * (400 * 899 + 400);
  profile.layers[1].name = "no-shape";
  profile.layers[1].parameter_bytes = 4 * 800 * 800;
  Plan plan;
  plan.stages.resize(1);
  plan.stages[0].layers = {"linear", "no-shape"};
  plan.stages[0].ranks = {0, 1};
  const StageCost cost = stage_costs(plan, profile, 1).front();
  ASSERT_EQ(cost.parameter_bytes, kLinkModelBytes);
  constexpr double kSent = 2 * (400 + 899) + 400 + 2 * (800 + 800);
  EXPECT_NEAR(link_step("powersgd", 1, cost), 4 * kSent / kLinkModelBytes, 1e-9);
}

}  // namespace
}  // namespace millrace
