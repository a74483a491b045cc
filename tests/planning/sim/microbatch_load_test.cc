#include "millrace/planning/sim/microbatch_load.h"

#include <gmock/gmock.h>

#include "tests/planning/sim/sim_testing.h"

namespace millrace {
namespace {

// Two microbatches on two stages. A plain one takes 3 s on each, and saves 100 bytes.
Simulation simulate_with_load(const PlanLoad& load) {
  const LoweredSchedule lowered = testing::straight("gpipe", 2, 2);
  const Cluster cluster = testing::network(2, 1e15, 0);
  StageCost cost = testing::stage(1, 2, 8);
  cost.stash_bytes = 100;
  return simulate({.lowered = lowered, .costs = {cost, cost}, .cluster = cluster, .load = load});
}

TEST(LoadedSimulation, EachMicrobatchHasItsOwnTimeAndBytes) {
  const LoadOfStage first{
      .durations = {1, 3}, .replicas = {{.stash_factor = 2}}, .output_bytes = {10, 30}};
  const LoadOfStage second{.durations = {1, 1}, .replicas = {{.stash_factor = 1}}};
  const Simulation simulation = simulate_with_load({.stages = {first, second}});
  EXPECT_NEAR(simulation.ranks[0].busy_s, 12, 1e-9);
  EXPECT_NEAR(simulation.ranks[1].busy_s, 6, 1e-9);
  EXPECT_EQ(simulation.ranks[0].peak_stash_bytes, 400);
  EXPECT_EQ(simulation.ranks[1].peak_stash_bytes, 200);
  EXPECT_EQ(testing::event(simulation, 0, "0SEND_F0>1").bytes, 10);
  EXPECT_EQ(testing::event(simulation, 1, "1SEND_B1>0").bytes, 30);
}

TEST(LoadedSimulation, RejectsALoadOfAnotherShape) {
  const LoadOfStage fitting{.durations = {1}, .replicas = {{.stash_factor = 1}}};
  std::vector<PlanLoad> loads(4, PlanLoad{.stages = {fitting, fitting}});
  loads[0].stages.pop_back();
  loads[1].stages[0].durations.clear();
  loads[2].stages[1].replicas.clear();
  loads[3].stages[0].output_bytes = {1, 2, 3};
  for (const PlanLoad& load : loads) {
    EXPECT_THAT(testing::error_of([&load] { simulate_with_load(load); }).message(),
                ::testing::HasSubstr("expected a load for every replica of 2 stages"));
  }
}

}  // namespace
}  // namespace millrace
