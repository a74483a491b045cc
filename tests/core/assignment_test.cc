#include "millrace/core/assignment.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>
#include <limits>

#include "millrace/base/random.h"

namespace millrace {
namespace {

int64_t padded_peak(const std::vector<int64_t>& lengths, const Assignment& assignment) {
  int64_t peak = 0;
  for (const std::vector<std::size_t>& microbatch : assignment) {
    for (const std::size_t sample : microbatch) {
      peak = std::max<int64_t>(peak, lengths[sample] * std::ssize(microbatch));
    }
  }
  return peak;
}

// Tries every assignment.
int64_t least_padded_peak(const std::vector<int64_t>& lengths, std::size_t bins) {
  int64_t best = std::numeric_limits<int64_t>::max();
  const auto count = static_cast<std::size_t>(std::llround(std::pow(bins, lengths.size())));
  for (std::size_t code = 0; code < count; ++code) {
    Assignment assignment(bins);
    for (std::size_t sample = 0, digits = code; sample < lengths.size(); ++sample, digits /= bins) {
      assignment[digits % bins].push_back(sample);
    }
    best = std::min(best, padded_peak(lengths, assignment));
  }
  return best;
}

TEST(SampleAssignment, PaddedMicrobatchesHoldSimilarLengths) {
  const std::vector<int64_t> lengths = {2, 9, 3, 2, 4, 2, 1};
  EXPECT_EQ(assign_padded(lengths, 3), (Assignment{{1}, {2, 4}, {0, 3, 5, 6}}));
}

TEST(SampleAssignment, PaddedMicrobatchesAreOptimalAndUseEverySampleOnce) {
  for (uint64_t seed = 0; seed < 84; ++seed) {
    const std::size_t bins = 1 + seed % 4;
    std::vector<int64_t> lengths;
    for (uint64_t i = 0; i < seed % 7; ++i) {
      const double pareto = 1 / (1 - RandomKey(seed).uniform(2 * i + 1));
      lengths.push_back(static_cast<int64_t>(2 * std::min(pareto, 32.0)));
    }
    const Assignment assignment = assign_padded(lengths, static_cast<int64_t>(bins));
    ASSERT_EQ(assignment.size(), bins);
    EXPECT_EQ(padded_peak(lengths, assignment), least_padded_peak(lengths, bins)) << seed;
    std::vector<int> uses(lengths.size());
    for (std::size_t m = 0; m < bins; ++m) {
      EXPECT_EQ(assignment[m].empty(), m >= lengths.size()) << seed;
      for (const std::size_t sample : assignment[m]) {
        ++uses.at(sample);
      }
    }
    EXPECT_EQ(uses, std::vector<int>(lengths.size(), 1)) << seed;
  }
}

}  // namespace
}  // namespace millrace
