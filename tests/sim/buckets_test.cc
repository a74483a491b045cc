// The overlap of bsp's all-reduce with the backward pass, against times worked out by hand.
#include <gtest/gtest.h>

#include "tests/sim/rule_testing.h"

namespace millrace {
namespace {

// Two replicas. The forward takes 1 s, and the backward 2 s in four layers of 100 bytes each.
double bucketed_step_s(int64_t bucket_bytes, double whole_reduction_s, double core_s = 0,
                       double fused_update_s = 0) {
  const LoweredSchedule lowered = testing::flat(2);
  const Cluster cluster = testing::network(2, 400 / whole_reduction_s, 0);
  StageCost cost = testing::unit_cost(fused_update_s);
  cost.pieces = {{{75, 100}, 0.25}, {{50, 75}, 0.5}, {{25, 50}, 0.75}, {{0, 25}, 1}};
  SimulationInput input{.lowered = lowered, .costs = {cost}, .cluster = cluster};
  input.bucket_bytes = bucket_bytes;
  input.core_s_per_sent_byte = core_s / 400;
  input.fuses_updates = fused_update_s > 0;
  return simulate(input).step_s;
}

TEST(SimulatedBuckets, AFastLinkLeavesOnlyTheLastBucket) {
  EXPECT_NEAR(bucketed_step_s(0, 1), 3 + 1, 1e-9);
  EXPECT_NEAR(bucketed_step_s(200, 1), 3 + 0.5, 1e-9);
  EXPECT_NEAR(bucketed_step_s(100, 1), 3 + 0.25, 1e-9);
}

TEST(SimulatedBuckets, ASlowLinkIsBusyFromTheFirstBucketOn) {
  EXPECT_NEAR(bucketed_step_s(200, 8), 2 + 8, 1e-9);
  EXPECT_NEAR(bucketed_step_s(100, 8), 1.5 + 8, 1e-9);
}

TEST(SimulatedBuckets, CommunicationOnTheSameCoreSlowsTheBackward) {
  EXPECT_NEAR(bucketed_step_s(100, 1, 0.4), 3 + 3 * 0.1 + 0.25, 1e-9);
  EXPECT_NEAR(bucketed_step_s(100, 1, 1), bucketed_step_s(0, 1), 1e-9);  // nothing is gained
}

TEST(SimulatedBuckets, OnlyTheLastBucketsUpdateFollowsASlowLink) {
  EXPECT_NEAR(bucketed_step_s(0, 8, 0, 1), 3 + 8 + 1, 1e-9);
  EXPECT_NEAR(bucketed_step_s(100, 8, 0, 1), 1.5 + 8 + 0.25, 1e-9);
}

TEST(SimulatedBuckets, AnUpdateOverlapsNoReductionThatNeedsTheWholeCore) {
  EXPECT_NEAR(bucketed_step_s(100, 1, 1, 1), 3 + 1 + 1, 1e-9);
}

}  // namespace
}  // namespace millrace
