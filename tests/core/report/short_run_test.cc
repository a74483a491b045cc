#include "millrace/core/report/short_run.h"

#include <gmock/gmock.h>

#include <string>

#include "millrace/core/report/report.h"
#include "tests/core/report/traces.h"

namespace millrace {
namespace {

// The first of `depth` stages without a flush, which drains after each epoch.
Trace first_stage_without_flush(int depth, int steps_per_epoch, int epochs = 1) {
  Trace trace;
  RankTrace& rank = trace.ranks.emplace_back();
  rank.stages = {0};
  for (int epoch = 0; epoch < epochs; ++epoch) {
    for (int turn = 0; turn < steps_per_epoch + depth - 1; ++turn) {
      if (turn < steps_per_epoch) {
        rank.events.push_back(test::event("0F" + std::to_string(turn), 0, 0));
      }
      if (turn >= depth - 1) {
        rank.events.push_back(test::event("0STEP", 0, 0));
      }
    }
  }
  return trace;
}

TEST(ShortRun, HalfASecondIsNotComparedWithThePrediction) {
  EXPECT_FALSE(is_long_enough_to_compare(500, 0.001));
  EXPECT_TRUE(is_long_enough_to_compare(15, 0.2));
}

TEST(ShortRun, WithAFlushThreeStepsAreEnough) {
  EXPECT_TRUE(has_too_few_steps(test::two_ranks("measured", 1)));
  EXPECT_TRUE(has_too_few_steps(test::two_ranks("measured", 2)));
  EXPECT_FALSE(has_too_few_steps(test::two_ranks("measured", 3)));
}

TEST(ShortRun, WithoutAFlushSteadyUpdatesMustOutnumberThoseThatDrain) {
  EXPECT_TRUE(has_too_few_steps(first_stage_without_flush(4, 2)));
  EXPECT_TRUE(has_too_few_steps(first_stage_without_flush(4, 7)));
  EXPECT_FALSE(has_too_few_steps(first_stage_without_flush(4, 8)));
  EXPECT_TRUE(has_too_few_steps(first_stage_without_flush(4, 3, /*epochs=*/50)));
}

TEST(ShortRun, ATraceWithoutAllEventsIsNotJudged) {
  Trace trace = test::two_ranks("measured", 2);
  trace.complete = false;
  EXPECT_FALSE(has_too_few_steps(trace));
  EXPECT_FALSE(has_too_few_steps(Trace()));
}

TEST(ShortRun, TheStageTableGivesNoStepTimeAndNoDifference) {
  EXPECT_THAT(stage_table(test::two_stages(), test::two_ranks("simulated", 2),
                          test::two_ranks("measured", 2, 0.5)),
              ::testing::EndsWith("\nstep: predicted 10.0 ms, too few steps to measure\n"));
}

}  // namespace
}  // namespace millrace
