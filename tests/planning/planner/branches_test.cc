// Planner `branches`, with its schedule in the validator and the simulator.
#include <fmt/format.h>
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <string>
#include <vector>

#include "millrace/planning/schedule/branch_schedule.h"
#include "millrace/planning/schedule/registry.h"
#include "millrace/planning/schedule/validate.h"
#include "tests/base/caught.h"
#include "tests/planning/planner/planner_testing.h"

namespace millrace {
namespace {

using ::testing::HasSubstr;

void add_branch_layer(Profile& profile, const std::string& name, double forward_s,
                      const std::vector<std::string>& producers) {
  LayerProfile& layer = profile.layers.emplace_back();
  layer.name = name;
  layer.forward_s = forward_s;
  layer.input_gradient_s = 2 * forward_s;
  for (const std::string& producer : producers) {
    profile.edges.push_back({producer, name});
  }
}

// The graph of a parareal network. Forwards take 10 s in a branch and 1 s in a coarse step.
Profile chained_branches(int count) {
  Profile profile;
  for (int j = 1; j <= count; ++j) {
    add_branch_layer(profile, fmt::format("x{}", j), 1, {});
    add_branch_layer(profile, fmt::format("y{}", j), 9, {fmt::format("x{}", j)});
  }
  for (int j = 2; j <= count; ++j) {
    add_branch_layer(profile, fmt::format("r{}", j), 1,
                     {j == 2 ? "y1" : fmt::format("t{}", j - 1), fmt::format("x{}", j)});
    add_branch_layer(profile, fmt::format("t{}", j), 0,
                     {fmt::format("y{}", j), fmt::format("r{}", j)});
  }
  return profile;
}

// A trunk with a small fork of its own, then three long branches.
Profile branches_after_a_trunk() {
  Profile profile;
  add_branch_layer(profile, "stem", 1, {});
  add_branch_layer(profile, "left", 1, {"stem"});
  add_branch_layer(profile, "right", 1, {"stem"});
  add_branch_layer(profile, "features", 1, {"left", "right"});
  for (const char* name : {"a", "b", "c"}) {
    add_branch_layer(profile, name, 10, {"features"});
  }
  add_branch_layer(profile, "join", 1, {"a", "b", "c"});
  return profile;
}

Plan branch_plan(const Profile& profile, int workers, const std::vector<int>& replicas = {}) {
  const Cluster cluster = testing::flat(workers, 1e9);
  return make_plan("branches", {profile, cluster, workers, {}, replicas, false});
}

double simulated_branch_step_s(const Plan& plan, const Profile& profile) {
  validate(make_schedule(plan.schedule, schedule_config(plan)), plan,
           stage_links(plan, profile.edges));
  return simulate_plan(plan, profile, testing::flat(plan.workers, 1e9),
                       int64_t{plan.microbatches} * plan.max_replicas(), {})
      .step_s;
}

TEST(BranchPlanner, PutsEachJoinOnTheLastRankThatFeedsIt) {
  const Plan plan = branch_plan(chained_branches(3), 3);
  EXPECT_EQ(plan.schedule, kBranchSchedule);
  EXPECT_EQ(describe(plan),
            "x1..y1 -> rank 0 | x2..y2 -> rank 1 | x3..y3 -> rank 2 | r2..t2 -> rank 1 | "
            "r3..t3 -> rank 2");
}

TEST(BranchPlanner, GivesConsecutiveBranchesToFewerWorkers) {
  const std::vector<PlanStage> expected = {{{"x1", "y1", "x2", "y2", "r2", "t2"}, {0}},
                                           {{"x3", "y3", "x4", "y4"}, {1}},
                                           {{"r3", "t3", "r4", "t4"}, {1}}};
  EXPECT_EQ(branch_plan(chained_branches(4), 2).stages, expected);
  EXPECT_EQ(branch_plan(chained_branches(4), 1).num_stages(), 1);
}

TEST(BranchPlanner, LeavesWorkersWithoutABranchIdle) {
  EXPECT_EQ(branch_plan(chained_branches(2), 5).num_used_ranks(), 2);
  EXPECT_EQ(describe(branch_plan(chained_branches(1), 2)), "x1..y1 -> rank 0");
}

TEST(BranchPlanner, TakesTheForkThatSavesMostTime) {
  const Profile profile = branches_after_a_trunk();
  const Plan plan = branch_plan(profile, 3);
  EXPECT_EQ(describe(plan),
            "stem..features -> rank 0 | a -> rank 0 | b -> rank 1 | c -> rank 2 | join -> rank 2");
  EXPECT_DOUBLE_EQ(simulated_branch_step_s(plan, profile), 3 * (4 + 10 + 1));
}

TEST(BranchPlanner, AStepTakesOneBranchAndTheJoins) {
  for (int count = 1; count <= 8; ++count) {
    const Profile profile = chained_branches(count);
    EXPECT_DOUBLE_EQ(simulated_branch_step_s(branch_plan(profile, count), profile),
                     3 * (10 + count - 1));
  }
}

TEST(BranchPlanner, RunsWithReplicasAndMicrobatches) {
  const Profile profile = chained_branches(2);
  Plan plan = branch_plan(profile, 4, {2});
  const std::vector<PlanStage> expected = {
      {{"x1", "y1"}, {0, 2}}, {{"x2", "y2"}, {1, 3}}, {{"r2", "t2"}, {1, 3}}};
  EXPECT_EQ(plan.stages, expected);
  plan.microbatches = 3;
  EXPECT_DOUBLE_EQ(simulated_branch_step_s(plan, profile), 3 * 3 * (10 + 1));  // rank 1 never waits
}

TEST(BranchPlanner, RejectsWhatItCannotPlace) {
  const Profile profile = chained_branches(2);
  const Cluster cluster = testing::flat(4, 1e9);
  const PlanRequest two_stages{profile, cluster, 4, 2, {}, false};
  EXPECT_THAT(caught([&] { make_plan("branches", two_stages); }).message(),
              HasSubstr("remove stages"));
  Plan plan = branch_plan(profile, 4, {2});
  plan.stages.back().ranks = {1, 2};
  EXPECT_THAT(caught([&] { schedule_config(plan); }).message(), HasSubstr("the same ranks"));
}

}  // namespace
}  // namespace millrace
