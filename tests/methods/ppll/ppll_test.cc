#include <gmock/gmock.h>

#include "millrace/methods/ppll/local_config.h"
#include "millrace/planning/schedule/lower.h"
#include "millrace/planning/schedule/registry.h"
#include "millrace/planning/schedule/validate.h"
#include "tests/planning/schedule/steady_state_testing.h"

namespace millrace {
namespace {

TEST(PpllSchedule, AStageUpdatesBeforeItsMinibatchIsAcknowledged) {
  const LoweredSchedule lowered = lower(make_schedule("ppll", {.num_ranks = 2}), 3);
  EXPECT_EQ(to_string(lowered.ranks[0]),
            "0F0@0 0SEND_F0>1 0B0@0 0STEP0@1 0F1@1 0SEND_F1>1 0B1@1 0STEP1@2 "
            "0F2@2 0RECV_B0<1 0SEND_F2>1 0B2@2 0STEP2@3 0RECV_B1<1 0RECV_B2<1");
  EXPECT_THAT(to_string(lowered.ranks[1]),
              ::testing::StartsWith("1RECV_F0<0 1F0@0 1B0@0 1SEND_B0>0 1STEP0@1 1RECV_F1<0"));
}

TEST(PpllSchedule, IsValidAndFillsEachQueueToItsDepth) {
  for (const int ranks : {2, 5}) {
    for (const int depth : {1, 2, kQueueDepthLimit}) {
      const Schedule schedule = make_schedule("ppll", {.num_ranks = ranks});
      Plan plan = plan_of_positions(schedule);
      set_queue_depth(plan, depth);
      validate(schedule, plan, chain_links(ranks));
      const LoweredSchedule lowered = lower(schedule, plan, 20);
      EXPECT_TRUE(find_faults(lowered).empty());
      for (int rank = 0; rank + 1 < ranks; ++rank) {
        int queued = 0;
        int most = 0;
        for (const Action& action : lowered.ranks[rank]) {
          queued += action.kind == ActionKind::kSendForward ? 1 : 0;
          queued -= action.kind == ActionKind::kReceiveBackward ? 1 : 0;
          most = std::max(most, queued);
        }
        EXPECT_EQ(most, depth);
        EXPECT_EQ(queued, 0);
      }
    }
  }
}

TEST(PpllSchedule, SteadyStateEqualsFullLowering) {
  for (const int ranks : {1, 2, 5}) {
    for (const int depth : {1, 2, kQueueDepthLimit}) {
      const Schedule schedule = make_schedule(kPpllSchedule, {.num_ranks = ranks});
      Plan plan = plan_of_positions(schedule);
      set_queue_depth(plan, depth);
      testing::expect_same_as_full(schedule, plan);
    }
  }
}

TEST(PpllSchedule, ItsPlannerGivesEachStageWholeBlocks) {
  ASSERT_TRUE(schedule_has_planner("ppll"));
  RunConfig config;
  config.parallel.workers = 2;
  set_local_config(config.train, LocalConfig{.queue_depth = 3});
  const ScheduleBuiltin& builtin = *find_schedule("ppll").builtin;
  EXPECT_TRUE(builtin.needs_own_plan);
  const LayerBlocks blocks = {{"a"}, {"b", "c", "d"}, {"e"}};
  const Plan plan = builtin.planner(config, blocks);
  ASSERT_EQ(plan.num_stages(), 2);
  EXPECT_THAT(plan.stages[0].layers, ::testing::ElementsAre("a", "b", "c", "d"));
  EXPECT_THAT(plan.stages[1].layers, ::testing::ElementsAre("e"));
  EXPECT_EQ(queue_depth_of(plan), 3);
  config.parallel.workers = 5;
  EXPECT_EQ(builtin.planner(config, blocks).num_stages(), 3);
}

TEST(PpllSchedule, RejectsMicrobatchesAndReplicas) {
  const ScheduleEntry& entry = find_schedule("ppll");
  EXPECT_THAT(why_refused(entry, {.num_ranks = 2, .num_microbatches = 2}).value_or(""),
              ::testing::HasSubstr("microbatches = 2"));
  EXPECT_THAT(why_refused(entry, {.num_ranks = 3, .replicas = {2, 1}}).value_or(""),
              ::testing::HasSubstr("remove replicas"));
}

}  // namespace
}  // namespace millrace
