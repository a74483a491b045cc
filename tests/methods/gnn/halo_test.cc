#include "millrace/planning/schedule/halo.h"

#include <gmock/gmock.h>

#include <algorithm>
#include <string>

#include "millrace/base/error.h"
#include "millrace/methods/gnn/graph_plan.h"
#include "millrace/planning/schedule/validate.h"
#include "tests/methods/gnn/graph_testing.h"

namespace millrace {
namespace {

using testing::full_graph_plan;
using ::testing::HasSubstr;
using testing::lower_graph_plan;

std::string without_versions(ActionList list) {
  for (Action& action : list) {
    action.version = kNone;
  }
  return to_string(list);
}

std::string halo_findings(const LoweredSchedule& lowered) {
  std::string text;
  for (const Finding& finding : find_faults(lowered)) {
    text += finding.text + "\n";
  }
  return text;
}

ActionList::iterator place_in(ActionList& list, const std::string& text) {
  return std::ranges::find_if(
      list, [&text](const Action& action) { return without_versions({action}) == text; });
}

void move_before(ActionList& list, const std::string& moved, const std::string& other) {
  const Action action = *place_in(list, moved);
  list.erase(place_in(list, moved));
  list.insert(place_in(list, other), action);
}

TEST(HaloActions, ParseBackFromTheirText) {
  const std::string text = "1SEND_HF3 1RECV_HF3 2SEND_HB0 2RECV_HB0";
  EXPECT_EQ(to_string(parse_actions(text)), text);
  EXPECT_THROW(parse_action("1SEND_HF"), Error);
  EXPECT_THROW(parse_action("1SEND_HF0>1"), Error);
}

TEST(HaloLowering, PartitionBlocksAroundEachPass) {
  const LoweredSchedule lowered =
      lower_graph_plan(full_graph_plan(GraphMethod::kPartition, {2}, 2));
  EXPECT_EQ(without_versions(lowered.ranks[1]),
            "0F1 1SEND_HF1 1RECV_HF1 1F1 1B1 1SEND_HB1 1RECV_HB1 0B1 "
            "0REDUCE0-1 1REDUCE0-1 0STEP0-1 1STEP0-1");
}

TEST(HaloLowering, PipeGcnReceivesAfterItsLastBackward) {
  const LoweredSchedule lowered = lower_graph_plan(full_graph_plan(GraphMethod::kPipeGcn, {3}, 2));
  EXPECT_EQ(without_versions(lowered.ranks[0]),
            "0F0 1SEND_HF0 1F0 2SEND_HF0 2F0 2B0 2SEND_HB0 1B0 1SEND_HB0 0B0 "
            "1RECV_HF0 2RECV_HF0 2RECV_HB0 1RECV_HB0 "
            "0REDUCE0-1 1REDUCE0-1 2REDUCE0-1 0STEP0-1 1STEP0-1 2STEP0-1");
}

TEST(HaloLowering, GnnPipeRunsItsChunksBackInReverse) {
  const LoweredSchedule lowered =
      lower_graph_plan(full_graph_plan(GraphMethod::kGnnPipe, {2, 1}, 1, 2));
  EXPECT_EQ(without_versions(lowered.ranks[0]),
            "0F0 1F0 1SEND_F0>1 0F1 1F1 1SEND_F1>1 1RECV_B1<1 1B1 0B1 1RECV_B0<1 1B0 0B0 "
            "0STEP0-1 1STEP0-1");
}

TEST(HaloLowering, TheHybridExchangesBetweenAStagesMessagesAndItsPasses) {
  const LoweredSchedule lowered =
      lower_graph_plan(full_graph_plan(GraphMethod::kGnnPipe, {1, 1}, 2, 2));
  EXPECT_EQ(without_versions(lowered.ranks[3]),
            "1RECV_F2<1 1SEND_HF2 1RECV_HF2 1F2 1RECV_F3<1 1SEND_HF3 1RECV_HF3 1F3 "
            "1B3 1SEND_HB3 1RECV_HB3 1SEND_B3>1 1B2 1SEND_HB2 1RECV_HB2 1SEND_B2>1 "
            "1REDUCE0-3 1STEP0-3");
  EXPECT_EQ(halo_peer_microbatch(lowered, 1, 7, 0), 5) << "in the second step";
}

TEST(HaloLowering, EvaluationBlocksUnderPipeGcnToo) {
  const LoweredSchedule lowered =
      lower_evaluation(full_graph_plan(GraphMethod::kPipeGcn, {2}, 2), 2);
  EXPECT_EQ(to_string(lowered.ranks[1]), "0F1 1SEND_HF1 1RECV_HF1 1F1");
}

TEST(HaloLowering, EveryLayoutIsValid) {
  for (const int partitions : {1, 2, 3}) {
    for (const Plan& plan : {full_graph_plan(GraphMethod::kPartition, {1}, partitions),
                             full_graph_plan(GraphMethod::kPartition, {4}, partitions),
                             full_graph_plan(GraphMethod::kPipeGcn, {4}, partitions),
                             full_graph_plan(GraphMethod::kGnnPipe, {3}, partitions, 2),
                             full_graph_plan(GraphMethod::kGnnPipe, {1, 3, 2}, partitions, 4)}) {
      SCOPED_TRACE(to_json(to_value(plan), -1));
      const Schedule schedule = make_schedule(plan.schedule, schedule_config(plan));
      const std::vector<StageLink> links = chain_links(plan.num_stages());
      EXPECT_NO_THROW(validate(schedule, plan, links));
      EXPECT_EQ(halo_findings(lower(schedule, plan, 1, links, true)), "") << "with clipping";
      EXPECT_EQ(halo_findings(lower_evaluation(plan, partitions)), "");
    }
  }
}

TEST(HaloLowering, RejectsARankWhoseStagesAreNotConsecutive) {
  Plan plan = full_graph_plan(GraphMethod::kGnnPipe, {1, 2}, 1);
  plan.stages[2].ranks = {0};
  EXPECT_THROW(schedule_config(plan), Error);
}

TEST(HaloValidation, FindsAMissingARepeatedAndAStrayAction) {
  const LoweredSchedule good = lower_graph_plan(full_graph_plan(GraphMethod::kPartition, {2}, 2));
  for (const std::string kind : {"SEND_HF", "RECV_HF", "SEND_HB", "RECV_HB"}) {
    LoweredSchedule lowered = good;
    lowered.ranks[0].erase(place_in(lowered.ranks[0], "1" + kind + "0"));
    EXPECT_THAT(halo_findings(lowered), HasSubstr("expected a " + kind));
  }
  const auto findings_with = [&good](const char* action) {
    LoweredSchedule lowered = good;
    lowered.ranks[0].push_back(parse_action(action));
    return halo_findings(lowered);
  };
  EXPECT_THAT(findings_with("1SEND_HF0"), HasSubstr("expected it once"));
  EXPECT_THAT(findings_with("0SEND_HF0"), HasSubstr("has no halo"));
  EXPECT_THAT(findings_with("1RECV_HB1"), HasSubstr("runs no B"));
  EXPECT_THAT(findings_with("7RECV_HB0"), HasSubstr("expected a stage"));
}

TEST(HaloValidation, FindsAReceiveAfterItsUseUnlessTheMethodDelaysIt) {
  LoweredSchedule late = lower_graph_plan(full_graph_plan(GraphMethod::kPipeGcn, {2}, 2));
  LoweredSchedule blocking = lower_graph_plan(full_graph_plan(GraphMethod::kPartition, {2}, 2));
  std::swap(late.halo, blocking.halo);
  EXPECT_THAT(halo_findings(late), HasSubstr("expected it after 1RECV_HF0"));
  EXPECT_THAT(halo_findings(late), HasSubstr("expected it after 1RECV_HB0"));
  EXPECT_THAT(halo_findings(blocking), HasSubstr("expected it after 0B0"));
}

TEST(HaloValidation, FindsASendBeforeItsRowsExist) {
  LoweredSchedule lowered = lower_graph_plan(full_graph_plan(GraphMethod::kPipeGcn, {2}, 2));
  move_before(lowered.ranks[0], "1SEND_HF0", "0F0");
  move_before(lowered.ranks[0], "1SEND_HB0", "1B0");
  EXPECT_THAT(halo_findings(lowered), HasSubstr("expected it after 0F0"));
  EXPECT_THAT(halo_findings(lowered), HasSubstr("expected it after 1B0"));
}

TEST(HaloValidation, FindsReplicasThatWaitForDifferentChunks) {
  LoweredSchedule lowered = lower_graph_plan(full_graph_plan(GraphMethod::kGnnPipe, {2}, 2, 2));
  for (const char* action : {"0F1", "1SEND_HF1", "1RECV_HF1", "1F1"}) {
    move_before(lowered.ranks[0], action, "0F0");
  }
  EXPECT_THAT(halo_findings(lowered), HasSubstr("deadlock"));
}

}  // namespace
}  // namespace millrace
