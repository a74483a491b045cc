// The update of bsp replicas that share memory, against times worked out by hand.
#include <gtest/gtest.h>

#include "tests/sim/rule_testing.h"

namespace millrace {
namespace {

// Two replicas. The passes take 3 s, an all-reduce 1 s and a whole update 4 s.
RankTrace shared_update_times(bool fuses, const std::vector<int>& node_of_rank) {
  const LoweredSchedule lowered = testing::flat(2);
  const Cluster cluster = testing::network(2, 400, 0);
  SimulationInput input{.lowered = lowered, .costs = {testing::unit_cost(4)}, .cluster = cluster};
  input.node_of_rank = node_of_rank;
  input.fuses_updates = fuses;
  input.shares_updates = true;
  return simulate(input).trace.ranks.front();
}

TEST(SimulatedSharedUpdate, SumsInTheStepIfItIsFused) {
  const RankTrace fused = shared_update_times(true, {0, 0});
  EXPECT_NEAR(fused.communicate_s, 0, 1e-9);
  EXPECT_NEAR(fused.update_s, 2 + 1, 1e-9);
  const RankTrace separate = shared_update_times(false, {0, 0});
  EXPECT_NEAR(separate.communicate_s, 1, 1e-9);
  EXPECT_NEAR(separate.update_s, 2 + 1, 1e-9);
}

TEST(SimulatedSharedUpdate, NeedsOneProcess) {
  const RankTrace times = shared_update_times(true, {0, 1});
  EXPECT_NEAR(times.communicate_s, 1, 1e-9);
  EXPECT_NEAR(times.update_s, 4, 1e-9);
}

TEST(SimulatedSharedUpdate, CountsOneCopyOfTheOptimizerState) {
  const LoweredSchedule lowered = testing::flat(4);
  const Cluster cluster = testing::network(4, 400, 0);
  SimulationInput input{.lowered = lowered, .costs = {testing::unit_cost(4)}, .cluster = cluster};
  input.optimizer_buffers = 2;
  input.shares_updates = true;
  const auto last_rank = [&input] { return simulate(input).ranks.back().memory; };
  EXPECT_EQ(last_rank().optimizer_bytes, 2 * 400 / 4);
  EXPECT_EQ(last_rank().weight_bytes, 400);
  input.bucket_bytes = 200;
  EXPECT_EQ(last_rank().optimizer_bytes, 2 * 400);
  input.bucket_bytes = 0;
  input.node_of_rank = {0, 0, 1, 1};
  EXPECT_EQ(last_rank().optimizer_bytes, 2 * 400);
}

}  // namespace
}  // namespace millrace
