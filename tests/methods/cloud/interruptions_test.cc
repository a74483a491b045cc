#include "millrace/methods/cloud/interruptions.h"

#include <gtest/gtest.h>

#include <cmath>
#include <numeric>

namespace millrace::cloud {
namespace {

// The duration of a run whose first uptimes are given, and that is not interrupted after them.
double with_uptimes(const InterruptedRun& run, int64_t interval, std::vector<double> uptimes_s) {
  uptimes_s.push_back(1e9);
  std::size_t next = 0;
  return simulate_run(run, interval, [&] { return uptimes_s.at(next++); });
}

TEST(Interruptions, ARunFollowsAHandTrace) {
  // Saves follow steps 4, 8 and 10, and end 48, 91 and 114 s after the start.
  const InterruptedRun run{.steps = 10, .step_s = 10, .save_s = 3, .startup_s = 5};
  EXPECT_EQ(with_uptimes(run, 4, {}), 114);
  EXPECT_EQ(expected_s(run, 4), 114);
  EXPECT_EQ(with_uptimes(run, 4, {2}), 2 + 114);    // during the start
  EXPECT_EQ(with_uptimes(run, 4, {47}), 47 + 114);  // during the first save
  EXPECT_EQ(with_uptimes(run, 4, {48}), 48 + (5 + 60 + 6));
  EXPECT_EQ(with_uptimes(run, 4, {113}), 113 + (5 + 20 + 3));
  EXPECT_EQ(with_uptimes(run, 4, {60, 30, 50}), 140 + (5 + 20 + 3));
}

TEST(Interruptions, TheExpectedTimeIsTheMeanOfSimulatedRuns) {
  const InterruptedRun run{
      .steps = 1000, .step_s = 10, .save_s = 40, .startup_s = 200, .interruptions_per_s = 1e-3};
  constexpr int kRuns = 10'000;
  for (const int64_t interval : {7, 30, 150}) {
    const std::vector<double> runs = simulate_runs(run, interval, kRuns);
    const double mean_s = std::accumulate(runs.begin(), runs.end(), 0.0) / kRuns;
    // A run's deviation is under 30% of the mean, so 1% is more than 3 standard errors.
    EXPECT_NEAR(mean_s / expected_s(run, interval), 1, 0.01) << interval;
  }
}

TEST(Interruptions, TheBestIntervalEqualsExhaustiveSearch) {
  for (const int64_t steps : {1, 2, 97, 1000}) {
    for (const double rate : {1e-6, 1e-4, 1e-2, 0.1}) {
      const InterruptedRun run{
          .steps = steps, .step_s = 10, .save_s = 4, .startup_s = 20, .interruptions_per_s = rate};
      const double best_s = expected_s(run, best_interval(run));
      for (int64_t interval = 1; interval <= steps; ++interval) {
        ASSERT_LE(best_s, expected_s(run, interval)) << steps << " " << rate << " " << interval;
      }
    }
  }
}

TEST(Interruptions, TheBestIntervalOfALongRunIsDalys) {
  const InterruptedRun run{
      .steps = 10'000'000'000, .step_s = 1, .save_s = 10, .interruptions_per_s = 1e-6};
  // sqrt(2 x save x mean uptime) - 2/3 x save, for an endless run. The shorter last segment
  // changes the total by under one save, which is worth as much as 3 steps of the interval.
  EXPECT_NEAR(static_cast<double>(best_interval(run)), std::sqrt(2 * 10 * 1e6) - 20.0 / 3, 3);
}

TEST(Interruptions, ARunThatCannotFinishTakesForever) {
  const InterruptedRun run{.steps = 10, .startup_s = 1e4, .interruptions_per_s = 1};
  EXPECT_TRUE(std::isinf(expected_s(run, best_interval(run))));
}

}  // namespace
}  // namespace millrace::cloud
