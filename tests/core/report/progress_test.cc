#include "millrace/core/report/progress.h"

#include <gtest/gtest.h>

namespace millrace {
namespace {

TEST(DescribeEvent, AStepHasATotalAndTimeLeftOnlyIfTheLengthIsKnown) {
  StepEvent event;
  event.step = 3;
  event.loss = 0.5;
  event.samples_per_s = 100;
  event.time_left_s = 61;
  EXPECT_EQ(describe(event), "epoch 1 step 3  loss 0.5000  100 samples/s");
  event.total_steps = 9;
  EXPECT_EQ(describe(event), "epoch 1 step 3/9  loss 0.5000  100 samples/s  1:01 left");
}

TEST(DescribeEvent, AnEvaluationHasAnAccuracyOnlyWithPredictions) {
  EXPECT_EQ(describe(EvalEvent{.epoch = 2, .loss = 0.5}), "after epoch 2: test loss 0.5000");
  EXPECT_EQ(describe(EvalEvent{
                .epoch = 2, .loss = 0.5, .accuracy = 0.75, .correct = 3, .predictions = 4}),
            "after epoch 2: test accuracy 75.00% (3 of 4), loss 0.5000");
}

TEST(DescribeEvent, ACheckpointHasItsStepAndPath) {
  EXPECT_EQ(describe(CheckpointEvent{"run/a", 7}), "checkpoint at step 7: run/a");
}

TEST(DescribeEvent, ARecoveryIsOneLine) {
  EXPECT_EQ(describe(RecoveryEvent{"restart", "process 1\nwas killed", 40, 7, 1}),
            "recovered by restart from step 40 with 1 worker, 7 steps lost: process 1 was killed");
}

TEST(DescribeEvent, ASkippedStepSaysSo) {
  StepEvent event;
  event.skipped = true;
  EXPECT_TRUE(describe(event).ends_with("  update skipped"));
}

}  // namespace
}  // namespace millrace
