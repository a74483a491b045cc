#include "millrace/methods/dflop/balancing.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>
#include <limits>
#include <numeric>

#include "millrace/base/random.h"

namespace millrace {
namespace {

// Pareto distributions with index 1 and equal means, cut off at 32 times the minimum.
std::vector<SampleLoad> heavy_tailed_loads(uint64_t seed, std::size_t count) {
  const RandomKey key(seed);
  const auto draw = [&key](uint64_t i) { return std::min(1 / (1 - key.uniform(i)), 32.0); };
  std::vector<SampleLoad> loads;
  for (uint64_t i = 0; i < count; ++i) {
    loads.push_back({std::floor(draw(2 * i)), draw(2 * i + 1)});
  }
  return loads;
}

// Tries every assignment. Allowing empty microbatches does not lower the optimum.
double least_peak(const std::vector<SampleLoad>& loads, std::size_t bins) {
  double best = std::numeric_limits<double>::infinity();
  const auto count = static_cast<std::size_t>(std::llround(std::pow(bins, loads.size() - 1)));
  std::vector<double> sums;
  for (std::size_t code = 0; code < count; ++code) {
    sums.assign(2 * bins, 0);
    std::size_t digits = code;
    for (const SampleLoad& load : loads) {
      sums[digits % bins] += load.encoder;
      sums[bins + digits % bins] += load.language;
      digits /= bins;
    }
    best = std::min(best, std::ranges::max(sums));
  }
  return best;
}

TEST(SampleAssignment, LoadsFollowTheWeights) {
  const std::vector<SampleSize> sizes = {{3, 10}};
  const SampleLoad load =
      sample_loads(sizes, {.per_image = 7, .per_token = 2, .per_token_pair = 0.5}).front();
  EXPECT_EQ(load.encoder, 21);
  EXPECT_EQ(load.language, 70);
}

TEST(SampleAssignment, InOrderCutsEvenly) {
  EXPECT_EQ(assign_in_order(5, 3), (Assignment{{0, 1}, {2, 3}, {4}}));
}

TEST(SampleAssignment, EverySampleIsUsedOnceAndOnlyTrailingMicrobatchesAreEmpty) {
  for (const std::size_t count : {0U, 1U, 3U, 8U, 20U, 300U}) {
    std::vector<std::size_t> expected(count);
    std::iota(expected.begin(), expected.end(), std::size_t{0});
    for (const auto& loads : {heavy_tailed_loads(count, count), std::vector<SampleLoad>(count)}) {
      for (const int64_t microbatches : {1, 3, 8}) {
        const Assignment assignment = assign_balanced(loads, microbatches);
        ASSERT_EQ(std::ssize(assignment), microbatches);
        std::vector<std::size_t> all;
        for (std::size_t m = 0; m < assignment.size(); ++m) {
          EXPECT_EQ(assignment[m].empty(), m >= count);
          all.insert(all.end(), assignment[m].begin(), assignment[m].end());
        }
        std::ranges::sort(all);
        EXPECT_EQ(all, expected);
      }
    }
  }
}

// Longest-first gives 3 + 2 + 2 and 3 + 2 here (Graham, 1969).
TEST(SampleAssignment, ImprovesOnTheWorstCaseOfLongestFirst) {
  const std::vector<SampleLoad> loads = {{0, 3}, {0, 3}, {0, 2}, {0, 2}, {0, 2}};
  EXPECT_EQ(peak_load(loads, assign_longest_first(loads, 2)), 7);
  EXPECT_EQ(peak_load(loads, assign_balanced(loads, 2)), 6);
}

TEST(SampleAssignment, SmallStepsAreOptimalAndGreedyIsWithinATenthOnAverage) {
  constexpr uint64_t kCases = 60;
  double greedy = 0;
  for (uint64_t seed = 0; seed < kCases; ++seed) {
    const std::vector<SampleLoad> loads = heavy_tailed_loads(seed, 9);
    const auto bins = static_cast<int64_t>(2 + seed % 3);
    const double best = least_peak(loads, static_cast<std::size_t>(bins));
    EXPECT_NEAR(peak_load(loads, assign_balanced(loads, bins)) / best, 1, 1e-8) << "seed " << seed;
    greedy += peak_load(loads, assign_longest_first(loads, bins)) / best;
  }
  EXPECT_LE(greedy / kCases, 1.1);
}

TEST(SampleAssignment, ThePeakIsAQuarterBelowThatOfRandomMicrobatches) {
  double balanced = 0;
  double random = 0;
  for (uint64_t seed = 0; seed < 100; ++seed) {
    const std::vector<SampleLoad> loads = heavy_tailed_loads(seed, 64);
    const double peak = peak_load(loads, assign_balanced(loads, 8));
    EXPECT_LE(peak, peak_load(loads, assign_longest_first(loads, 8)) * (1 + 1e-12));
    balanced += peak;
    random += peak_load(loads, assign_in_order(loads.size(), 8));
  }
  EXPECT_LE(balanced, 0.75 * random);
}

}  // namespace
}  // namespace millrace
