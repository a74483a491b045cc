#include <gtest/gtest.h>

#include <numeric>
#include <vector>

#include "millrace/methods/ppll/local_config.h"
#include "tests/planning/sim/sim_testing.h"

namespace millrace {
namespace {

constexpr int64_t kPpllSteps = 40;
constexpr int64_t kPpllBoundaryBytes = 1000;

// A third of each block's time is its forward pass.
Simulation simulate_ppll(const std::vector<double>& block_s) {
  const auto ranks = static_cast<int>(block_s.size());
  const LoweredSchedule lowered = testing::straight("ppll", ranks, 1, kPpllSteps);
  const Cluster cluster = free_cluster(ranks);
  SimulationInput input{.lowered = lowered, .costs = {}, .cluster = cluster};
  input.num_steps = kPpllSteps;
  for (const double seconds : block_s) {
    input.costs.push_back(testing::stage(seconds / 3, 2 * seconds / 3, kPpllBoundaryBytes));
  }
  return simulate(input);
}

// The block times are chosen to give the paper's two figures.
TEST(SimulatedPpll, TheSpeedUpIsTheSumOfTheBlocksOverTheSlowest) {
  const auto speed_up = [](const std::vector<double>& block_s) {
    return std::accumulate(block_s.begin(), block_s.end(), 0.0) / simulate_ppll(block_s).step_s;
  };
  EXPECT_NEAR(speed_up({1, 1, 1, 1}), 4, 1e-6);
  EXPECT_NEAR(speed_up({0.54, 0.54, 0.54, 1}), 2.62, 1e-6);
  EXPECT_NEAR(speed_up({1, 0.11, 0.11, 0.11}), 1.33, 1e-6);
}

TEST(SimulatedPpll, AFastStageHoldsOneStashAndAFullQueue) {
  const Simulation simulation = simulate_ppll({0.1, 1});
  for (const RankSimulation& rank : simulation.ranks) {
    EXPECT_EQ(rank.peak_in_flight, 1);
    EXPECT_EQ(rank.peak_weight_versions, 1);
  }
  EXPECT_LE(simulation.ranks[0].memory.border_bytes, kDefaultQueueDepth * kPpllBoundaryBytes);
  int64_t sent_back = 0;
  for (const auto& event : simulation.trace.ranks[1].events) {
    sent_back += event.action.kind == ActionKind::kSendBackward ? event.bytes : 0;
  }
  EXPECT_EQ(sent_back, 0);
}

}  // namespace
}  // namespace millrace
