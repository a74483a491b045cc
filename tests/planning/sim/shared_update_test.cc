// The update of bsp replicas that share memory, against times worked out by hand.
#include <gtest/gtest.h>

#include "tests/planning/sim/rule_testing.h"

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

TEST(SimulatedSharedUpdate, CountsOneCopyOfTheWeightsAndTheOptimizerState) {
  const LoweredSchedule lowered = testing::flat(4);
  const Cluster cluster = testing::network(4, 400, 0);
  SimulationInput input{.lowered = lowered, .costs = {testing::unit_cost(4)}, .cluster = cluster};
  input.optimizer_buffers = 2;
  input.shares_updates = true;
  const auto last_rank = [&input] { return simulate(input).ranks.back().memory; };
  EXPECT_EQ(last_rank().optimizer_bytes, 2 * 400 / 4);
  EXPECT_EQ(last_rank().weight_bytes, 400 / 4);
  input.bucket_bytes = 200;
  EXPECT_EQ(last_rank().weight_bytes, 400);
  EXPECT_EQ(last_rank().optimizer_bytes, 2 * 400);
  input.bucket_bytes = 0;
  input.node_of_rank = {0, 0, 1, 1};
  EXPECT_EQ(last_rank().optimizer_bytes, 2 * 400);
}

// The passes take no time and a whole update 4 s. Two replicas were measured at 5 s: 2 s for half
// of the update, and 3 s for half of one other replica's buffers.
TEST(SimulatedSharedUpdate, TakesTheMeasuredTime) {
  Profile profile;
  profile.busy_ranks = 2;
  profile.shared_update_ratio = 1.25;
  profile.layers.resize(1);
  profile.layers[0].name = "only";
  profile.layers[0].update_s = 4;
  profile.layers[0].parameter_bytes = 400;
  const auto step_s = [&profile](int replicas) {
    Plan plan = testing::replicated(1, replicas, "gpipe", 1);
    plan.stages[0].layers = {"only"};
    PlanSimulation run;
    run.fuses_updates = true;
    run.node_of_rank.assign(static_cast<std::size_t>(replicas), 0);
    return simulate_plan(plan, profile, testing::network(4, 400, 0), replicas, run).step_s;
  };
  EXPECT_NEAR(step_s(1), 4, 1e-9);
  EXPECT_NEAR(step_s(2), 5, 1e-9);
  EXPECT_NEAR(step_s(4), 1 + 3 * 1.5, 1e-9);
  profile.shared_update_ratio = 0;
  EXPECT_NEAR(step_s(2), 2 + 1, 1e-9) << "half of the update, and an all-reduce";
}

}  // namespace
}  // namespace millrace
