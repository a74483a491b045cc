// The runtime models that papers give for their rules, written out, against the simulator, which
// knows none of them and runs the rules themselves.
#include <gtest/gtest.h>

#include <algorithm>
#include <random>
#include <string>
#include <vector>

#include "tests/planning/sim/rule_testing.h"

namespace millrace {
namespace {

constexpr int kWorkers = 8;
constexpr int kSteps = 40;
constexpr double kComputeS = 3;  // of unit_cost()
constexpr double kBytes = 400;

using Times = std::vector<std::vector<double>>;  // of computing, by step and worker

// Uniform within +-spread of the mean: a half gives a standard deviation of 29%.
Times drawn(double spread, unsigned seed) {
  std::mt19937 random(seed);
  std::uniform_real_distribution<double> factor(1 - spread, 1 + spread);
  Times times(kSteps, std::vector<double>(kWorkers));
  for (std::vector<double>& step : times) {
    std::generate(step.begin(), step.end(), [&] { return kComputeS * factor(random); });
  }
  return times;
}

Simulation simulated(const std::string& rule, const Times& times, const Cluster& cluster) {
  const LoweredSchedule lowered = testing::flat(kWorkers);
  SimulationInput input{.lowered = lowered,
                        .costs = {testing::unit_cost()},
                        .cluster = cluster,
                        .rule = rule,
                        .num_steps = kSteps};
  input.slowdown = [&times](int rank, int64_t step) { return times[step][rank] / kComputeS; };
  return simulate(input);
}

double ring_s(double bandwidth, double latency_s) {
  return 2.0 * (kWorkers - 1) * (latency_s + kBytes / kWorkers / bandwidth);
}

// From Promise to Practice (arXiv:2410.11998); the form of both models is our reconstruction.
TEST(RuntimeModels, AnAllReduceWaitsForTheSlowestOfEveryStep) {
  const Times times = drawn(0.5, 1);
  double expected_s = 0;
  for (const std::vector<double>& step : times) {
    expected_s += std::ranges::max(step) + ring_s(400, 0.01);
  }
  EXPECT_NEAR(simulated("bsp", times, testing::network(kWorkers, 400, 0.01)).trace.window_s,
              expected_s, 1e-9);
}

// T_i(t + 1) = max(T_i(t) + compute_i(t), T_j(t) + message), j being i's neighbour of the round.
TEST(RuntimeModels, ADecentralizedWorkerWaitsForItsNeighboursLastStepAlone) {
  for (const double latency_s : {0.0, 2.0, 5.0}) {
    const Times times = drawn(0.5, 2);
    std::vector<double> done_s(kWorkers, 0.0);
    for (int step = 0; step < kSteps; ++step) {
      const std::vector<double> before_s = done_s;
      for (int i = 0; i < kWorkers; ++i) {
        const int j = (i + ((i + step) % 2 == 0 ? 1 : kWorkers - 1)) % kWorkers;
        done_s[i] = std::max(before_s[i] + times[step][i], before_s[j] + latency_s);
      }
    }
    // So wide a link that no message stands in line behind another, of which the model knows
    // nothing.
    const Simulation simulation =
        simulated("decentralized", times, testing::network(kWorkers, 1e15, latency_s));
    for (int i = 0; i < kWorkers; ++i) {
      EXPECT_NEAR(simulation.trace.ranks[i].events.back().end_s, done_s[i], 1e-9)
          << "worker " << i << ", latency " << latency_s;
    }
  }
}

// Pipe-SGD (arXiv:1811.03619), section 3.1.
TEST(RuntimeModels, APipelinedStepTakesTheLongerOfComputingAndTheRing) {
  for (const double bandwidth : {1000.0, 250.0, 50.0}) {
    const Cluster cluster = testing::network(kWorkers, bandwidth, 0.01);
    EXPECT_NEAR(simulated("pipe-sgd", drawn(0, 1), cluster).step_s,
                std::max(kComputeS, ring_s(bandwidth, 0.01)), 1e-9);
  }
}

}  // namespace
}  // namespace millrace
