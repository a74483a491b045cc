// The overlap of bsp's all-reduce with the backward pass, against times worked out by hand.
#include <gtest/gtest.h>

#include "tests/planning/sim/rule_testing.h"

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

TEST(SimulatedBuckets, OnlyTheLastPartsUpdateFollowsAPartitionedMessage) {
  const LoweredSchedule lowered = testing::flat(2);
  const Cluster cluster = testing::network(2, 50, 0);
  SimulationInput input{.lowered = lowered, .costs = {testing::unit_cost(1)}, .cluster = cluster};
  input.rule = "gradient-flow";
  input.rule_options.set("messages", Value::of("400/4"));
  input.fuses_updates = true;
  EXPECT_NEAR(simulate(input).step_s, 3 + 8 + 0.25, 1e-9);
}

// Four ranks and four microbatches. On every stage F takes 1 s, B 2 s and the all-reduce 1 s.
double chunked_step_s(const char* name, int64_t bucket_bytes) {
  const LoweredSchedule lowered = lower(make_schedule(name, {4, 4}), 1);
  const Cluster cluster = testing::network(4, 400, 0);
  SimulationInput input{.lowered = lowered,
                        .costs = std::vector<StageCost>(8, testing::unit_cost()),
                        .cluster = cluster};
  input.bucket_bytes = bucket_bytes;
  return simulate(input).step_s;
}

// BitPipe computes for 28 s, and a rank has four stages to all-reduce.
TEST(SimulatedBuckets, EagerSynchronizationLeavesOneAllReduceOfBitpipe) {
  EXPECT_NEAR(chunked_step_s("bitpipe", 0), 28 + 4, 1e-9);
  EXPECT_NEAR(chunked_step_s("bitpipe", 1 << 20), 28 + 1, 1e-9);
  EXPECT_NEAR(chunked_step_s("1f1b-interleaved", 0), 33, 1e-9);
}

}  // namespace
}  // namespace millrace
