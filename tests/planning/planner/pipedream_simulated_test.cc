// The planner that runs use for `pipedream`.
#include <gtest/gtest.h>

#include <random>

#include "millrace/base/error.h"
#include "millrace/planning/planner/pipedream/run_layouts.h"
#include "tests/planning/planner/open_layouts.h"
#include "tests/planning/planner/planner_testing.h"

namespace millrace::testing {
namespace {

// One layer of 1 s whose weights take 0.75 s to send. An all-reduce per minibatch costs m replicas
// 1.5 (m-1)/m, which is least for two.
TEST(PipedreamSimulated, ChargesOneAllReducePerRound) {
  const Profile profile = chain({{1, 750'000, 0}});
  const Cluster cluster = flat(8, 1e6);
  const PlanRequest request = open_request(profile, cluster, 8, "pipedream");
  EXPECT_EQ(shape(make_plan("pipedream", request)), "1x2");
  const Plan plan = make_run_plan("pipedream", request);
  EXPECT_EQ(shape(plan), "1x8");
  EXPECT_EQ(plan.planner, "pipedream");
  const double expected_s = (1 + 1.5 * 7 / 8) / 8;
  EXPECT_NEAR(plan.objective_s, expected_s, 1e-9);
  EXPECT_NEAR(internal::run_layouts(request, false).front().objective_s, expected_s, 1e-9);
  // With a flush every step pays for an all-reduce, which no number of replicas makes up for.
  EXPECT_EQ(shape(internal::run_layouts(request, true).front()), "1x1");
}

// As VGG-16: much computation on few weights, and then the reverse.
TEST(PipedreamSimulated, GivesAStagePartOfAMachine) {
  const Profile profile = chain({{15, 100'000, 1000}, {0.5, 100'000'000, 0}});
  const Cluster cluster = two_levels(4, 4, 1e7, 1e6);
  PlanRequest request = open_request(profile, cluster, 16, "pipedream");
  EXPECT_EQ(shape(make_plan("pipedream", request)), "1x12 1x1");
  EXPECT_EQ(shape(make_run_plan("pipedream", request)), "1x15 1x1");

  request.refuses = [](const Plan& plan) {
    return plan.max_replicas() == 15 ? std::optional<std::string>("rejected") : std::nullopt;
  };
  EXPECT_EQ(shape(make_run_plan("pipedream", request)), "1x12 1x1");
  request.replicas = {3, 2};
  EXPECT_EQ(shape(make_run_plan("pipedream", request)), "1x3 1x2");
}

TEST(PipedreamSimulated, UsesTheRunsOwnCollective) {
  const Profile profile = chain({{1, 10'000'000, 1000}, {3, 10'000'000, 0}});
  const Cluster cluster = flat(2, 1e6);
  PlanRequest request = open_request(profile, cluster, 2, "pipedream");
  EXPECT_EQ(shape(make_run_plan("pipedream", request)), "1x1 1x1");
  request.run.all_reduce_s = [](const std::vector<int>& /*ranks*/, double bytes) {
    return bytes / 1e9;
  };
  EXPECT_EQ(shape(make_run_plan("pipedream", request)), "2x2");
}

TEST(PipedreamSimulated, ReportsThatNothingFits) {
  const Profile profile = chain({{1, 4000, 8}, {1, 4000, 8}});
  Cluster cluster = flat(2, 1e6);
  cluster.memory_bytes = 100;
  EXPECT_THROW(make_run_plan("pipedream", open_request(profile, cluster, 2, "1f1b")), Error);
}

TEST(PipedreamSimulated, IsNeverSlowerThanDataParallelismThatFits) {
  for (const int workers : {2, 3, 4, 6, 8, 16, 64}) {
    std::mt19937 random(static_cast<unsigned>(workers));
    Profile profile = chain(std::vector<Layer>(5));
    profile.samples_per_microbatch = 256;
    for (LayerProfile& layer : profile.layers) {
      layer.forward_s = layer.input_gradient_s = 1e-3 * static_cast<double>(1 + random() % 50);
      layer.parameter_bytes = int64_t{100'000} << (random() % 12);
      layer.stash_bytes = layer.output_bytes = int64_t{100'000} << (random() % 12);
    }
    for (const bool flush : {false, true}) {
      Cluster cluster = two_levels(4, 16, 12e9, 1.25e9);
      const PlanRequest request =
          open_request(profile, cluster, workers, flush ? "1f1b" : "pipedream", flush ? 4 : 1);
      const Simulation replicated = simulate_request(make_plan("data-parallel", request), request);
      cluster.memory_bytes = 1.01 * static_cast<double>(replicated.ranks.front().memory.total());
      expect_no_slower_than_replicas("pipedream", request);
    }
  }
}

}  // namespace
}  // namespace millrace::testing
