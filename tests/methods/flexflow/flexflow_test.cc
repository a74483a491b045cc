// FlexFlow's planner from end to end: plans that a run can take.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <array>
#include <random>

#include "tests/base/caught.h"
#include "tests/methods/flexflow/flexflow_testing.h"

namespace millrace {
namespace {

using testing::flat;
using ::testing::HasSubstr;
using testing::random_operators;
using testing::two_levels;

double cost_s(const Profile& profile, const Cluster& cluster, int workers,
              const internal::Strategy& strategy) {
  const internal::SoapProblem problem = internal::soap_problem(profile, cluster, workers);
  return internal::TaskGraph(problem, strategy).cost_s();
}

TEST(Flexflow, PlansAreNeverWorseThanDataParallelOrOneWorker) {
  for (unsigned seed = 1; seed <= 4; ++seed) {
    std::mt19937 random(seed);
    const Profile profile = random_operators(2 + static_cast<int>(seed), random);
    const Cluster cluster = seed % 2 == 0 ? flat(6, 1e8 * seed) : two_levels(2, 3, 4e9, 5e8);
    for (const char* planner : {"flexflow", "flexflow-free"}) {
      const Plan plan = make_plan(planner, {profile, cluster, 6, {}, {}, false});
      EXPECT_NO_THROW(check_plan(plan, layer_names(profile), profile.edges));
      const internal::SoapProblem problem = internal::soap_problem(profile, cluster, 6);
      if (plan.split_parts == 1) {
        const auto stages = internal::stages_of(problem, profile, plan);
        ASSERT_TRUE(stages.has_value());
        EXPECT_EQ(plan.objective_s,
                  cost_s(profile, cluster, 6, internal::strategy_of(problem, *stages)));
      }
      const auto n = static_cast<int>(profile.layers.size());
      for (const int replicas : {1, 6}) {
        EXPECT_LE(plan.objective_s,
                  cost_s(profile, cluster, 6, internal::strategy_of(problem, {{n}, {replicas}})));
      }
      EXPECT_EQ(make_plan(planner, {profile, cluster, 6, {}, {}, false}), plan);
    }
  }
}

// The published example of what the paper is about: a large linear layer wants its parameters
// split, the layers before it their samples. Stages can only take it to fewer workers.
TEST(Flexflow, SplitsALargeLinearLayerByChannelsAndOthersBySamples) {
  Profile profile;
  profile.samples_per_microbatch = 64;
  for (const char* name : {"conv1", "relu1", "fc1"}) {
    LayerProfile layer;
    layer.name = name;
    layer.forward_s = 8e-3;
    layer.input_gradient_s = 16e-3;
    layer.output_bytes = 400'000;
    profile.layers.push_back(layer);
  }
  profile.layers[0].parameter_bytes = 100'000;
  profile.layers[2].parameter_bytes = 400'000'000;
  profile.layers[2].most_parts = 1000;
  make_chain(profile);
  const Cluster cluster = flat(4, 1e9);
  const Plan plan = make_plan("flexflow", {profile, cluster, 4, {}, {}, false});
  EXPECT_EQ(plan.layer_splits,
            (LayerSplits{
                {"conv1", {.samples = 4}}, {"relu1", {.samples = 4}}, {"fc1", {.channels = 4}}}));
  EXPECT_NEAR(simulate_plan(plan, profile, cluster, 64).step_s, plan.objective_s, 1e-9);
}

TEST(Flexflow, BeatsDataParallelismForAlexNetOnSixteenDevices) {
  constexpr int64_t kBatch = 16 * 128;
  // Weights, the positions at which they are applied, and outputs after pooling.
  const std::vector<std::array<int64_t, 3>> shapes = {
      {23'232, 3025, 46'656}, {307'200, 729, 32'448}, {663'552, 169, 64'896},
      {884'736, 169, 43'264}, {589'824, 169, 9216},   {37'748'736, 1, 4096},
      {16'777'216, 1, 4096},  {4'096'000, 1, 1000}};
  Profile profile;
  profile.samples_per_microbatch = kBatch;
  for (const auto& [weights, positions, outputs] : shapes) {
    LayerProfile& layer = profile.layers.emplace_back();
    layer.name = std::to_string(profile.layers.size());
    layer.forward_s = static_cast<double>(2 * weights * positions * kBatch) / 8e12;
    layer.input_gradient_s = layer.weight_gradient_s = layer.forward_s;
    layer.output_bytes = 4 * outputs * kBatch;
    layer.parameter_bytes = 4 * weights;
    layer.most_parts = 64;
  }
  make_chain(profile);
  const Cluster cluster = two_levels(4, 4, 12e9, 1.25e9);
  const double gain =
      cost_s(profile, cluster, 16, internal::Strategy(shapes.size(), {.degrees = {16, 1, 1}})) /
      make_plan("flexflow", {profile, cluster, 16, {}, {}, false}).objective_s;
  EXPECT_GE(gain, 1.2);
  EXPECT_LE(gain, 4);
}

// Replicas would reduce for 1.2 s, stages take turns; four parts compute a quarter each.
TEST(Flexflow, SplitsParametersWhereThatIsFasterAndAllowed) {
  Profile profile;
  profile.samples_per_microbatch = 64;
  for (const char* name : {"fc1", "fc2"}) {
    LayerProfile layer;
    layer.name = name;
    layer.forward_s = 8e-3;
    layer.weight_gradient_s = 8e-3;
    layer.output_bytes = 400'000;
    layer.parameter_bytes = 400'000'000;
    layer.most_parts = 1000;
    profile.layers.push_back(layer);
  }
  make_chain(profile);
  const Cluster cluster = flat(4, 1e9);
  PlanRequest request{profile, cluster, 4, {}, {}, false};
  const Plan plan = make_plan("flexflow", request);
  EXPECT_EQ(plan.split_parts, 4);
  EXPECT_NEAR(plan.objective_s, 32e-3 / 4 + 2 * 300'000 / 1e9, 1e-9);
  EXPECT_NEAR(simulate_plan(plan, profile, cluster, 64).step_s, plan.objective_s, 1e-9);
  EXPECT_NEAR(plan.minibatch_s, plan.objective_s, 1e-9);

  const Cluster machines = two_levels(2, 2, 1e9, 1e6);
  EXPECT_EQ(make_plan("flexflow", {profile, machines, 4, {}, {}, false}).split_parts, 2);
  request.splits = false;
  EXPECT_EQ(make_plan("flexflow", request).split_parts, 1);
}

TEST(Flexflow, SplitsSamplesNoFurtherThanThereAre) {
  std::mt19937 random(3);
  Profile profile = random_operators(4, random, {"ReLU"});
  for (LayerProfile& layer : profile.layers) {
    layer.tiles.most_rows = 1;
  }
  profile.samples_per_microbatch = 3;
  const Cluster cluster = flat(8, 1e12);
  const Plan plan = make_plan("flexflow", {profile, cluster, 8, {}, {}, false});
  EXPECT_EQ(plan.max_replicas(), 3);
}

TEST(Flexflow, TakesNeighboursTogetherWhereTheGraphWouldBeTooLarge) {
  std::mt19937 random(4);
  const Profile profile = random_operators(40, random);
  const Cluster cluster = flat(8, 1e9);
  const internal::SoapProblem whole = internal::soap_problem(profile, cluster, 8);
  EXPECT_EQ(whole.operators.size(), 40U);
  const internal::SoapProblem coarse = internal::soap_problem(profile, cluster, 8, 8 * 3 * 10);
  EXPECT_LT(coarse.operators.size(), 40U);
  double seconds[2] = {0, 0};
  int layer = 0;
  for (const internal::SoapOperator& op : coarse.operators) {
    seconds[0] += op.profile.compute_s();
    EXPECT_LE(op.layers.size(), 4U);
    for (const int l : op.layers) {
      EXPECT_EQ(l, layer++);
      seconds[1] += profile.layers[l].compute_s();
    }
  }
  EXPECT_EQ(layer, 40);
  EXPECT_NEAR(seconds[0], seconds[1], 1e-12);
}

TEST(Flexflow, RefusesRestrictions) {
  std::mt19937 random(5);
  const Profile profile = random_operators(3, random);
  const Cluster cluster = flat(4, 1e9);
  for (const PlanRequest& request : {PlanRequest{profile, cluster, 4, 2, {}, false},
                                     PlanRequest{profile, cluster, 4, {}, {2}, false},
                                     PlanRequest{profile, cluster, 4, {}, {}, true}}) {
    const Error error = caught([&] { make_plan("flexflow", request); });
    EXPECT_EQ(error.code(), ErrorCode::kInvalidArgument);
    EXPECT_THAT(error.what(), HasSubstr("`flexflow`"));
  }
}

}  // namespace
}  // namespace millrace
