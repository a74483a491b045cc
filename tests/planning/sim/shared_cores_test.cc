#include "millrace/planning/sim/shared_cores.h"

#include <gtest/gtest.h>

namespace millrace {
namespace {

// A rank that does this one thing.
void add_rank(Trace& trace, ActionKind kind, double start_s, double end_s, double wait_s = 0) {
  RankTrace rank;
  rank.rank = static_cast<int>(trace.ranks.size());
  rank.events.push_back({{.kind = kind}, start_s, end_s, wait_s});
  trace.ranks.push_back(rank);
}

TEST(SharedCores, ReplicasInStepAreSlowedByRanksOverCores) {
  Trace trace;
  for (int rank = 0; rank < 4; ++rank) {
    add_rank(trace, ActionKind::kForward, 1, 3);
  }
  EXPECT_EQ(sharing_slowdown(trace, {{0, 1, 2, 3}, 1}), 4);
  EXPECT_EQ(sharing_slowdown(trace, {{0, 1, 2, 3}, 2}), 2);
  EXPECT_EQ(sharing_slowdown(trace, {{0, 1, 2, 3}, 8}), 1);
  EXPECT_EQ(sharing_slowdown(trace, {{0, 1, 3}, 2}), 1.5) << "rank 2 is on another machine";
  EXPECT_EQ(sharing_slowdown(trace, {}), 1);
}

TEST(SharedCores, OneCoreTakesTheSumOfAllWork) {
  Trace trace;
  add_rank(trace, ActionKind::kForward, 0, 4);
  add_rank(trace, ActionKind::kBackward, 2, 8);
  add_rank(trace, ActionKind::kWeightGradient, 3, 4);
  EXPECT_EQ(8 * sharing_slowdown(trace, {{0, 1, 2}, 1}), 4 + 6 + 1);
  EXPECT_EQ(8 * sharing_slowdown(trace, {{0, 1, 2}, 2}), 8.5) << "three work for one second";
}

TEST(SharedCores, WhoWaitsLeavesItsCoreToOthers) {
  Trace trace;
  add_rank(trace, ActionKind::kForward, 0, 4);
  add_rank(trace, ActionKind::kReceiveForward, 0, 4);
  add_rank(trace, ActionKind::kForward, 0, 9, 8);
  EXPECT_EQ(sharing_slowdown(trace, {{0, 1, 2}, 1}), 1);
}

}  // namespace
}  // namespace millrace
