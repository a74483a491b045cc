// A part's repeated work and copies, counted by hand.
#include "millrace/planning/sim/internal/part_time.h"

#include <gtest/gtest.h>

#include "millrace/planning/schedule/split.h"
#include "millrace/planning/sim/split.h"
#include "tests/methods/flexflow/flexflow_testing.h"

namespace millrace::internal {
namespace {

// 3 x 3, with 16 rows of output.
LayerProfile timed_convolution(int64_t input_rows) {
  LayerProfile layer;
  layer.forward_s = layer.input_gradient_s = layer.weight_gradient_s = 160;
  layer.output_bytes = 8;
  layer.parameter_bytes = 6;
  layer.input_shape = {1, input_rows, input_rows};
  layer.tiles = {.splits_samples = true, .most_rows = 16, .halo_rows = 2};
  return layer;
}

TEST(PartTime, APaddedTileComputesARowBeyondEachInnerEdge) {
  EXPECT_EQ(part_time(timed_convolution(16), {.share = 0.5, .rows = 2}).forward_s, 90);
  EXPECT_EQ(part_time(timed_convolution(16), {.share = 0.25, .rows = 4}).forward_s, 60);
  EXPECT_EQ(part_time(timed_convolution(16), {.share = 0.5}).forward_s, 80);
  EXPECT_EQ(part_time(timed_convolution(18), {.share = 0.5, .rows = 2}).forward_s, 80);
}

TEST(PartTime, ATileCopiesItsWindowItsRowsAndItsWeightGradient) {
  const PartTime time = part_time(
      timed_convolution(16),
      {.share = 0.5, .rows = 2, .input_bytes = 10, .sums_weights = true, .copy_s_per_byte = 1});
  EXPECT_EQ(time.forward_s, 90 + 10 + 4);
  EXPECT_EQ(time.input_gradient_s, 90 + 10 + 6);
  EXPECT_EQ(time.weight_gradient_s, 90 + 12);
}

TEST(PartTime, AShardReadsTheWholeInputAndJoinsTheOutput) {
  const PartTime time =
      part_time(timed_convolution(16),
                {.shards = 2, .input_bytes = 10, .gathered_bytes = 8, .copy_s_per_byte = 1});
  EXPECT_EQ(time.forward_s, 30 + 65 + 8);
  EXPECT_EQ(time.input_gradient_s, 30 + 65 + 4);
  EXPECT_EQ(time.weight_gradient_s, 30 + 65);
}

TEST(PartTime, ACopyIsAsFastAsTheFastestOutputOrUpdate) {
  Profile profile;
  profile.layers.push_back(timed_convolution(16));
  EXPECT_EQ(copy_s_per_byte(profile), 0);
  profile.layers[0].forward_flops = 1;
  EXPECT_EQ(copy_s_per_byte(profile), 20);
  profile.layers[0].update_s = 12;
  EXPECT_EQ(copy_s_per_byte(profile), 2);
}

TEST(PartTime, TensorParallelismCostsWhatTheSameLayerSplitsDo) {
  std::mt19937 random(1);
  Profile profile = millrace::testing::random_operators(6, random, {"Linear"});
  const Cluster cluster = millrace::testing::flat(4, 2e9);
  Plan sharded = split_plan(make_plan("one", {profile, cluster, 1, {}, {}, false}), 4);
  sharded.schedule = "1f1b";
  const auto step_s = [&](const Plan& plan) {
    return simulate_plan(plan, profile, cluster, profile.samples_per_microbatch).step_s;
  };
  const double without_copies_s = step_s(sharded);
  Plan listed = sharded;
  for (LayerProfile& layer : profile.layers) {
    layer.forward_flops = 1;
    listed.layer_splits[layer.name] = {.channels = 4};
  }
  EXPECT_GT(step_s(sharded), without_copies_s);
  EXPECT_NEAR(step_s(listed), step_s(sharded), 1e-9);
}

}  // namespace
}  // namespace millrace::internal
