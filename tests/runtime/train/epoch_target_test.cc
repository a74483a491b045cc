#include "millrace/runtime/train/loop/epoch_target.h"

#include <gtest/gtest.h>

namespace millrace {
namespace {

class EpochTargetTest : public ::testing::Test {
 protected:
  static RunPosition in_epoch(int64_t epoch, int64_t step = 0) {
    return {epoch * 10 + step, epoch, step, 10};
  }
  EpochStreams more(int64_t epochs) { return {stream_, nullptr, epochs}; }

  BatchList stream_{std::vector<StepInput>()};
  EpochTarget target_;
};

TEST_F(EpochTargetTest, FinishedCallsAddUp) {
  EXPECT_FALSE(target_.begin(more(2), in_epoch(0)));
  target_.finish(in_epoch(2));
  EXPECT_FALSE(target_.begin(more(2), in_epoch(2)));
  EXPECT_EQ(target_.last_epoch(), 4);
}

TEST_F(EpochTargetTest, RepeatingAStoppedCallKeepsItsTarget) {
  target_.begin(more(3), in_epoch(0));
  EXPECT_TRUE(target_.begin(more(3), in_epoch(1, 4)));
  EXPECT_EQ(target_.last_epoch(), 3);
}

TEST_F(EpochTargetTest, ADifferentCallCountsFromTheTrainedEpochs) {
  target_.begin(more(3), in_epoch(0));
  EXPECT_EQ(target_.last_epoch_of(more(5), in_epoch(1, 4)), 6);
  EXPECT_EQ(target_.last_epoch_of(more(5), in_epoch(1, 10)), 7);
}

TEST_F(EpochTargetTest, AResumedProgramSkipsTheCallsThatItHadFinished) {
  target_.begin(more(2), in_epoch(3));
  EXPECT_EQ(target_.last_epoch(), 2);
  target_.finish(in_epoch(3));
  EXPECT_EQ(target_.last_epoch_of(more(2), in_epoch(3)), 4);
}

}  // namespace
}  // namespace millrace
