// Planner auto: that it finds the best of what it compares, keeps what is fixed, ranks the same way
// every time, and stays inside memory.
#include <gtest/gtest.h>

#include <algorithm>
#include <random>
#include <set>

#include "millrace/base/document.h"
#include "millrace/core/run_config.h"
#include "millrace/planning/planner/automatic/candidates.h"
#include "millrace/planning/planner/ranking.h"
#include "millrace/planning/schedule/registry.h"
#include "tests/base/caught.h"
#include "tests/planning/planner/planner_testing.h"

namespace millrace {
namespace {

Profile random_profile(std::mt19937_64& random, std::size_t num_layers) {
  const auto below = [&](int n) { return static_cast<int>(random() % static_cast<uint64_t>(n)); };
  Profile profile = testing::chain(std::vector<testing::Layer>(num_layers));
  profile.samples_per_microbatch = 16;
  for (LayerProfile& layer : profile.layers) {
    layer.forward_s = 1e-3 * (1 + below(20));
    layer.input_gradient_s = layer.forward_s;
    layer.weight_gradient_s = layer.forward_s;
    layer.output_bytes = 16 * (1 + below(100'000));
    layer.stash_bytes = 2 * layer.output_bytes;
    layer.parameter_bytes = 4 * (1 + below(2'000'000));
  }
  return profile;
}

std::vector<RankedPlan> ranking_of(PlanRequest request) {
  std::vector<RankedPlan> ranking;
  request.ranked = [&ranking](const RankedPlan& ranked) { ranking.push_back(ranked); };
  const Plan plan = make_plan("auto", request);
  EXPECT_EQ(plan.stages, ranking.at(0).plan.stages);
  EXPECT_EQ(plan.schedule, ranking.at(0).plan.schedule);
  EXPECT_EQ(plan.microbatches, ranking.at(0).plan.microbatches);
  EXPECT_EQ(plan.rule, ranking.at(0).plan.rule);
  EXPECT_EQ(plan.recompute, ranking.at(0).plan.recompute);
  EXPECT_EQ(plan.objective_s, ranking.at(0).step_s);
  return ranking;
}

TEST(Auto, FindsTheFastestCandidateDespitePruningAndChoosesOneAsFast) {
  std::mt19937_64 random(31);
  for (int i = 0; i < 4; ++i) {
    const Profile profile = random_profile(random, 5 + random() % 4);
    Cluster cluster = i % 2 == 0 ? testing::flat(4, 1e9) : testing::two_levels(2, 2, 4e9, 2e8);
    const PlanRequest request{profile, cluster, 4, {}, {}, false};
    double fastest_s = 1e9;
    int looser = 0;
    const internal::Candidates candidates = internal::candidates_for(request);
    for (const internal::Candidate& candidate : candidates.all) {
      const double step_s = simulate_plan(candidate.plan, profile, cluster, 16).step_s;
      EXPECT_LE(candidate.bound_s, step_s)
          << candidate.plan.schedule << " " << describe(candidate.plan);
      looser += candidate.bound_s < 0.5 * step_s ? 1 : 0;
      fastest_s = std::min(fastest_s, step_s);
    }
    EXPECT_GT(candidates.all.size(), 100U);
    EXPECT_LT(looser, static_cast<int>(candidates.all.size()) * 9 / 10);
    const std::vector<RankedPlan> ranking = ranking_of(request);
    EXPECT_EQ(ranking.size(), 10U);
    EXPECT_LE(std::min(ranking[0].step_s, ranking[1].step_s), fastest_s * (1 + 1e-6));
    EXPECT_LE(ranking[0].step_s, fastest_s * (1 + kEquallyFast));
    for (std::size_t k = 2; k < ranking.size(); ++k) {
      EXPECT_LE(static_cast<float>(ranking[k - 1].step_s), static_cast<float>(ranking[k].step_s));
      EXPECT_FALSE(ranking[k].reason.empty());
      EXPECT_EQ(ranking[k].plan.rule, "bsp");
    }
  }
}

TEST(Auto, ComparesEveryScheduleWithAFlush) {
  std::mt19937_64 random(32);
  const Profile profile = random_profile(random, 16);
  const Cluster cluster = testing::flat(4, 1e9);
  std::set<std::string> seen;
  for (const auto& candidate : internal::candidates_for({profile, cluster, 4, {}, {}, false}).all) {
    seen.insert(candidate.plan.schedule);
  }
  for (const ScheduleEntry& entry : schedules()) {
    EXPECT_EQ(seen.contains(entry.name), has_flush(*entry.builtin) && !entry.builtin->only_by_name)
        << entry.name;
  }
}

TEST(Auto, WhatTheRequestFixesStaysFixed) {
  std::mt19937_64 random(33);
  const Profile profile = random_profile(random, 8);
  const Cluster cluster = testing::flat(4, 1e9);
  PlanRequest request{profile, cluster, 4, {}, {}, false};
  request.schedule = "1f1b";
  request.microbatches = 4;
  request.rule = "gradient-flow";
  request.recompute = Recompute::kStage;
  for (const RankedPlan& ranked : ranking_of(request)) {
    EXPECT_EQ(ranked.plan.schedule, "1f1b");
    EXPECT_EQ(ranked.plan.microbatches, 4);
    EXPECT_EQ(ranked.plan.rule, "gradient-flow");
    EXPECT_EQ(ranked.plan.recompute, Recompute::kStage);
  }
  PlanRequest shaped{profile, cluster, 4, 2, {2}, false};
  for (const RankedPlan& ranked : ranking_of(shaped)) {
    EXPECT_EQ(ranked.plan.num_stages(), 2);
    for (const PlanStage& stage : ranked.plan.stages) {
      EXPECT_EQ(stage.ranks.size(), 2U);
    }
  }
}

// Many microbatches fill a pipeline, but each takes the time that does not depend on its samples.
TEST(Auto, SmallMicrobatchesCostWhatStays) {
  std::mt19937_64 random(35);
  Profile profile = random_profile(random, 8);
  profile.samples_per_microbatch = 64;
  const Cluster cluster = testing::flat(2, 1e12);
  const auto microbatches = [&](double fixed_share) {
    for (LayerProfile& layer : profile.layers) {
      layer.fixed_share = fixed_share;
    }
    PlanRequest request{profile, cluster, 2, 2, {1}, false};
    request.schedule = "1f1b";
    return ranking_of(request)[0].plan.microbatches;
  };
  EXPECT_EQ(microbatches(0), 32) << "64 gain less than 3%";
  EXPECT_LE(microbatches(0.1), 4);
  EXPECT_EQ(microbatches(1), 1);
}

TEST(Auto, ACallersRefusalIsHeeded) {
  std::mt19937_64 random(34);
  const Profile profile = random_profile(random, 8);
  const Cluster cluster = testing::flat(2, 1e9);
  PlanRequest request{profile, cluster, 2, {}, {}, false};
  request.refuses = [](const Plan& plan) -> std::optional<std::string> {
    return plan.schedule == "gpipe" ? std::nullopt : std::optional<std::string>("not gpipe");
  };
  for (const RankedPlan& ranked : ranking_of(request)) {
    EXPECT_EQ(ranked.plan.schedule, "gpipe");
  }
}

TEST(Auto, RecomputesWhereMemoryAsksForIt) {
  Profile profile = testing::chain(std::vector<testing::Layer>(4));
  profile.samples_per_microbatch = 1;
  for (LayerProfile& layer : profile.layers) {
    layer.stash_bytes = 1'000'000;
    layer.output_bytes = 10;
    layer.parameter_bytes = 1000;
  }
  Cluster cluster = testing::flat(1, 1e9);
  PlanRequest request{profile, cluster, 1, {}, {}, false};
  EXPECT_EQ(ranking_of(request)[0].plan.recompute, Recompute::kNothing);
  cluster.memory_bytes = 1.5e6;  // one layer's stash, not four
  const RankedPlan best = ranking_of(request)[0];
  EXPECT_EQ(best.plan.recompute, Recompute::kLayer);
  cluster.memory_bytes = 0.5e6;
  const Error error = caught([&] { make_plan("auto", request); });
  EXPECT_EQ(error.code(), ErrorCode::kInvalidArgument);
  EXPECT_NE(error.message().find("memory"), std::string::npos) << error.message();
}

TEST(Auto, RanksTheSameWayEveryTime) {
  std::mt19937_64 random(35);
  const Profile profile = random_profile(random, 8);
  const Cluster cluster = testing::two_levels(2, 2, 4e9, 2e8);
  const PlanRequest request{profile, cluster, 4, {}, {}, false};
  const std::vector<RankedPlan> first = ranking_of(request);
  const std::vector<RankedPlan> second = ranking_of(request);
  ASSERT_EQ(first.size(), second.size());
  for (std::size_t k = 0; k < first.size(); ++k) {
    EXPECT_EQ(first[k].plan, second[k].plan);
    EXPECT_EQ(first[k].step_s, second[k].step_s);
  }
}

// One worker: any schedule takes as long, and the simplest comes first.
TEST(Auto, TheSimplerOfEqualPlansComesFirst) {
  const Profile profile = testing::chain(std::vector<testing::Layer>(3));
  const Cluster cluster = testing::flat(1, 1e9);
  const Plan plan = make_plan("auto", {profile, cluster, 1, {}, {}, false});
  EXPECT_EQ(plan.microbatches, 1);
  EXPECT_EQ(plan.num_stages(), 1);
  EXPECT_TRUE(has_flush(*find_schedule(plan.schedule).builtin));
  EXPECT_EQ(plan.rule, "bsp");
}

// On 16 devices the planners' formulas prefer stages that span machines, which simulate slower.
TEST(Auto, LeavesAMachineIdleIfThatIsFaster) {
  const Profile profile = with_samples(profile_from(read_document("examples/profile.json")), 256);
  const Cluster cluster = cluster_from(read_document("examples/cloud.toml"));
  const auto plan_for = [&](int workers) {
    return make_plan("auto", {profile, cluster, workers, {}, {}, false, "1f1b", "bsp"});
  };
  const Plan three_machines = plan_for(12);
  for (int workers = 13; workers <= 16; ++workers) {
    EXPECT_LE(plan_for(workers).objective_s, three_machines.objective_s) << workers;
  }
}

TEST(Auto, BoundsHoldWhereBranchesRunBesideOneAnother) {
  Profile profile = testing::chain({{0.001}, {1}, {1}, {1}, {1}, {0.001}});
  profile.edges.clear();
  for (const char* branch : {"l1", "l2", "l3", "l4"}) {
    profile.edges.push_back({"l0", branch});
    profile.edges.push_back({branch, "l5"});
  }
  const Cluster cluster = testing::flat(6, 1e9);
  const internal::Candidates candidates =
      internal::candidates_for({profile, cluster, 6, 6, {}, true});
  EXPECT_FALSE(candidates.all.empty());
  for (const internal::Candidate& candidate : candidates.all) {
    EXPECT_LE(candidate.bound_s, simulate_plan(candidate.plan, profile, cluster, 1).step_s)
        << candidate.plan.schedule;
  }
}

}  // namespace
}  // namespace millrace
