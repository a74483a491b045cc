#include "millrace/runtime/profiler/padded_samples.h"

#include <gtest/gtest.h>

namespace millrace {
namespace {

TEST(PaddedSamples, TypicalOnesLieAtEvenQuantiles) {
  const std::vector<int64_t> lengths = {90, 10, 50, 70, 30};
  EXPECT_EQ(typical_samples(lengths, 1), std::vector<int64_t>({2}));
  EXPECT_EQ(typical_samples(lengths, 2), std::vector<int64_t>({4, 3}));
}

TEST(PaddedSamples, OnlyUnequalLengthsInSeveralPartsAreImbalanced) {
  EXPECT_EQ(expected_imbalance({}, 2), 0);
  EXPECT_EQ(expected_imbalance({8, 8, 8, 8}, 2), 0);
  EXPECT_EQ(expected_imbalance({40, 80, 120, 160}, 1), 0);
  // The three divisions into pairs exceed the mean by 40%, 20% and 0%.
  EXPECT_NEAR(expected_imbalance({40, 80, 120, 160}, 2), 0.2, 0.1);
}

}  // namespace
}  // namespace millrace
