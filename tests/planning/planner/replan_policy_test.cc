#include "millrace/planning/planner/replan_policy.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <cstdint>
#include <optional>
#include <vector>

namespace millrace {
namespace {

Plan plan_on_rank(int rank) {
  Plan plan;
  plan.stages = {{.layers = {"only"}, .ranks = {rank}}};
  return plan;
}

class ReplanPolicyTest : public ::testing::Test {
 protected:
  // Offers to save 0.2 s of a step of 1 s, within 30 steps.
  bool takes(ReplanPolicy& policy, double move_s) const {
    return policy.choose(present_, 1, {{other_, 0.8, move_s}}, 30).has_value();
  }

  const Plan present_ = plan_on_rank(0);
  const Plan other_ = plan_on_rank(1);
  ReplanPolicy patient_{{.intervals = {20, 200}, .growth = 2}};
  ReplanPolicy quick_{{.intervals = {2, 6, 64}, .confirming_steps = 4}};
};

TEST_F(ReplanPolicyTest, TheLastIntervalGrowsUntilTheLayoutChanges) {
  std::vector<int64_t> intervals;
  for (int count = 0; count < 4; ++count) {
    intervals.push_back(patient_.interval());
    patient_.next_interval();
  }
  EXPECT_THAT(intervals, ::testing::ElementsAre(20, 200, 400, 800));
  patient_.begin_layout();
  EXPECT_EQ(patient_.interval(), 20);
}

TEST_F(ReplanPolicyTest, AChangeMustRepayTheMoveTheSearchAndTheReload) {
  patient_.note_steps(present_, 1);
  EXPECT_TRUE(takes(patient_, 4.9));  // 6 s are saved, and the reload is taken to last 1 s
  EXPECT_FALSE(takes(patient_, 5.1));
  patient_.note_search(2);
  patient_.note_reload(3);
  EXPECT_TRUE(takes(patient_, 0.9));
  EXPECT_FALSE(takes(patient_, 1.1));
}

TEST_F(ReplanPolicyTest, AGainFromFewStepsWaitsForOneConfirmation) {
  quick_.note_steps(present_, 1);
  EXPECT_FALSE(takes(quick_, 2.1));  // it does not repay the way back
  EXPECT_FALSE(quick_.has_proposal());
  EXPECT_FALSE(takes(quick_, 1.9));
  EXPECT_TRUE(quick_.has_proposal());
  EXPECT_EQ(quick_.interval(), 4);

  quick_.next_interval();
  EXPECT_EQ(quick_.interval(), 6);
  quick_.note_steps(present_, 1);
  ASSERT_TRUE(quick_.wants_search(present_, {1}, {1}));
  EXPECT_EQ(quick_.plans_to_retry(present_).at(0).stages, other_.stages);
  EXPECT_TRUE(takes(quick_, 1.9));

  quick_.note_steps(present_, 1);
  EXPECT_FALSE(quick_.is_confirming());
}

TEST_F(ReplanPolicyTest, SmallCorrectionsAddUpToASearch) {
  quick_.note_steps(present_, 1);
  EXPECT_FALSE(quick_.wants_search(present_, {1, 0.5}, {1, 0.53}));
  EXPECT_TRUE(quick_.wants_search(present_, {1, 0.53}, {1, 0.56}));
  EXPECT_FALSE(quick_.wants_search(present_, {1, 0.56}, {1, 0.59}));
}

TEST_F(ReplanPolicyTest, ASlowdownDiscardsTheStepsOfEarlierLayouts) {
  quick_.note_steps(other_, 0.5);
  quick_.begin_layout();
  EXPECT_FALSE(quick_.notice_slowdown(9));  // the new layout is not measured yet
  quick_.next_interval();
  quick_.note_steps(present_, 1);
  EXPECT_EQ(quick_.plans_to_retry(present_).size(), 1U);
  EXPECT_FALSE(quick_.notice_slowdown(1.4));

  EXPECT_TRUE(quick_.notice_slowdown(1.6));
  EXPECT_EQ(quick_.interval(), 2);
  EXPECT_EQ(quick_.step_before_slowdown(), std::optional(1.0));
  quick_.next_interval();
  quick_.note_steps(present_, 1.6);
  EXPECT_EQ(quick_.step_before_slowdown(), std::nullopt);
  EXPECT_TRUE(quick_.plans_to_retry(present_).empty());
}

}  // namespace
}  // namespace millrace
