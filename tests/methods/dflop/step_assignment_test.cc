#include "millrace/methods/dflop/step_assignment.h"

#include <gtest/gtest.h>

namespace millrace {
namespace {

TEST(StepAssignment, TheLayoutIsThatOfTheWidestStageInTheFirstStep) {
  const auto forwards = [](int stage, const std::vector<int64_t>& microbatches) {
    std::vector<Action> actions;
    for (const int64_t microbatch : microbatches) {
      actions.push_back(Action::of(ActionKind::kForward, stage, microbatch));
    }
    return actions;
  };
  const std::vector<Action> shard = forwards(0, {0, 1, 2, 3, 4, 5});
  const StepLayout layout =
      step_layout({shard, shard, shard, forwards(1, {1, 3, 5}), forwards(1, {0, 2, 4}), {}}, 4);
  EXPECT_TRUE(layout.pipelined);
  EXPECT_EQ(layout.replicas, (Assignment{{0, 2}, {1, 3}}));
  EXPECT_FALSE(step_layout({shard}, 4).pipelined);
}

// The lowest peak of either part is 5, with sums of 9 and 3. Sums of 6 and 6 need a peak of 6.
TEST(StepAssignment, OneStageBalancesTheSumOfBothParts) {
  const std::vector<SampleLoad> loads = {{2, 4}, {3, 0}, {3, 0}};
  EXPECT_EQ(assign_step(loads, {2, false, {{0}, {1}}}), (Assignment{{0}, {1, 2}}));
  EXPECT_EQ(peak_load(loads, assign_step(loads, {2, true, {{0, 1}}})), 5);
}

TEST(StepAssignment, TheReplicaWithTheLargestMicrobatchAlsoGetsTheSmallest) {
  const std::vector<SampleLoad> loads = {{0, 9}, {0, 6}, {0, 4}, {0, 1}};
  for (const std::size_t second : {1U, 2U}) {
    const Assignment found = assign_step(loads, {4, false, {{0, second}, {3 - second, 3}}});
    EXPECT_EQ(loads[found[0].at(0)].language + loads[found[second].at(0)].language, 10);
  }
}

// Only there do both of its encoder passes overlap with the language model.
TEST(StepAssignment, APipelineRunsTheMicrobatchOfManyImagesInTheMiddle) {
  EXPECT_EQ(assign_step({{9, 1}, {0, 6}, {0, 6}}, {3, true, {{0, 1, 2}}})[1].at(0), 0U);
}

TEST(StepAssignment, EmptyMicrobatchesStayLast) {
  EXPECT_EQ(assign_step({{0, 2}, {0, 1}}, {4, false, {{0, 1}, {2, 3}}}),
            (Assignment{{0}, {1}, {}, {}}));
}

}  // namespace
}  // namespace millrace
