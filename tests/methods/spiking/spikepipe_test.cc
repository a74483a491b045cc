#include <gtest/gtest.h>

#include <algorithm>

#include "millrace/planning/schedule/lower.h"
#include "millrace/planning/schedule/policy.h"
#include "millrace/planning/schedule/registry.h"

namespace millrace {
namespace {

TEST(SpikepipeSchedule, GoldenOrder) {
  const ActionLists lists = unroll(make_schedule("spikepipe", {.num_ranks = 2}), 4);
  EXPECT_EQ(to_string(lists[0]), "0F0 0F1 0F2 0B0 0F3 0B1 0B2 0B3");
  EXPECT_EQ(to_string(lists[1]), "1F0 1B0 1F1 1B1 1F2 1B2 1F3 1B3");
}

TEST(SpikepipeSchedule, IsListedButNeverChosenByAPlanner) {
  EXPECT_EQ(std::ranges::count(schedules(), "spikepipe", &ScheduleEntry::name), 1);
  const ScheduleBuiltin& builtin = *find_schedule("spikepipe").builtin;
  EXPECT_TRUE(builtin.only_by_name);
  EXPECT_FALSE(has_flush(builtin));  // the schedule search starts from those with a flush
}

TEST(SpikepipeSchedule, DelaysGradientsByTwiceTheNumberOfLaterStages) {
  constexpr int kSteps = 40;
  for (int ranks = 1; ranks <= 8; ++ranks) {
    const LoweredSchedule lowered = lower(make_schedule("spikepipe", {.num_ranks = ranks}), kSteps);
    for (int rank = 0; rank < ranks; ++rank) {
      const int delay = 2 * (ranks - 1 - rank);
      int passes = 0;
      for (const Action& action : lowered.ranks[rank]) {
        if (is_compute(action.kind)) {
          EXPECT_EQ(action.version, std::max<int64_t>(0, action.first - delay))
              << ranks << " ranks: " << to_string(action);
          ++passes;
        }
      }
      EXPECT_EQ(passes, 2 * kSteps);
      EXPECT_EQ(peak_weight_versions(lowered.ranks[rank]), delay + 1);
    }
  }
}

}  // namespace
}  // namespace millrace
