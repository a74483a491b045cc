// Per-layer splits: their form in a plan, their cost, and the planner's choice.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "millrace/planning/schedule/split.h"
#include "millrace/planning/sim/split.h"
#include "tests/methods/flexflow/flexflow_testing.h"

namespace millrace {
namespace {

// One large image through two small convolutions, then a wide linear layer.
Profile large_image_profile() {
  Profile profile;
  profile.samples_per_microbatch = 1;
  for (const char* name : {"conv1", "conv2", "fc"}) {
    LayerProfile layer;
    layer.name = name;
    layer.forward_s = 8e-3;
    layer.weight_gradient_s = 8e-3;
    layer.most_parts = 64;
    layer.output_bytes = 40'000'000;
    layer.parameter_bytes = 1000;
    layer.tiles = {.splits_samples = true, .most_rows = 100, .halo_rows = 2};
    profile.layers.push_back(layer);
  }
  profile.layers[1].output_bytes = 4000;
  profile.layers[2].output_bytes = 4000;
  profile.layers[2].parameter_bytes = 400'000'000;
  profile.layers[2].tiles = {.splits_samples = true};
  make_chain(profile);
  return profile;
}

TEST(LayerSearch, SplitsConvolutionsByRowsAndTheLinearLayerByChannels) {
  const Profile profile = large_image_profile();
  const Cluster cluster = testing::flat(2, 1e9);
  const Plan plan = make_plan("flexflow", {profile, cluster, 2, {}, {}, false});
  EXPECT_EQ(plan.layer_splits,
            (LayerSplits{{"conv1", {.rows = 2}}, {"conv2", {.rows = 2}}, {"fc", {.channels = 2}}}));
  // Half the computation, one row of halo, two all-gathers and two all-reduces.
  EXPECT_NEAR(plan.objective_s, 24e-3 + (400'000 + 2 * 2000 + 2 * 1000) / 1e9, 1e-9);
  EXPECT_NEAR(simulate_plan(plan, profile, cluster, 1).step_s, plan.objective_s, 1e-9);
  EXPECT_EQ(plan_from({"plan.json", to_value(plan)}).layer_splits, plan.layer_splits);
  EXPECT_EQ(profile_from({"profile.json", to_value(profile)}).layers, profile.layers);
}

TEST(LayerSearch, SplitsImagesOfOneRowByColumns) {
  Profile profile = large_image_profile();
  profile.layers[0].tiles =
      profile.layers[1].tiles = {.splits_samples = true, .most_columns = 100, .halo_columns = 2};
  const Plan plan = make_plan("flexflow", {profile, testing::flat(2, 1e9), 2, {}, {}, false});
  EXPECT_EQ(
      plan.layer_splits,
      (LayerSplits{{"conv1", {.columns = 2}}, {"conv2", {.columns = 2}}, {"fc", {.channels = 2}}}));
  EXPECT_NEAR(plan.objective_s, 24e-3 + (400'000 + 2 * 2000 + 2 * 1000) / 1e9, 1e-9);
  EXPECT_EQ(plan_from({"plan.json", to_value(plan)}).layer_splits, plan.layer_splits);
  EXPECT_EQ(profile_from({"profile.json", to_value(profile)}).layers, profile.layers);
}

TEST(LayerSearch, SplitsASingleSampleBySequence) {
  Profile profile = large_image_profile();
  for (LayerProfile& layer : profile.layers) {
    layer.kind = "converted";
    layer.most_parts = 1;
    layer.parameter_bytes = 1000;
    layer.stash_bytes = 1'000'000;
    layer.tiles = {.splits_sequence = true, .key_value_bytes = 200'000};
  }
  const Cluster cluster = testing::flat(2, 1e9);
  const Plan plan = make_plan("flexflow", {profile, cluster, 2, {}, {}, false});
  EXPECT_TRUE(is_context_parallel(plan.layer_splits, 2));
  EXPECT_EQ(plan.layer_splits.size(), 3);
  // Half the computation, and per layer four steps of the ring and one all-reduce.
  EXPECT_NEAR(plan.objective_s, 24e-3 + 3 * (4 * 100'000 + 1000) / 1e9, 1e-9);
  const Simulation simulation = simulate_plan(plan, profile, cluster, 1);
  EXPECT_NEAR(simulation.step_s, plan.objective_s, 1e-9);
  EXPECT_EQ(memory_by_rank(simulation).at(1).stash_bytes, 1'500'000);
  EXPECT_EQ(plan_from({"plan.json", to_value(plan)}).layer_splits, plan.layer_splits);
  EXPECT_EQ(profile_from({"profile.json", to_value(profile)}).layers, profile.layers);
}

TEST(LayerSearch, TheSimulatorChargesWhatTheSearchDoes) {
  std::mt19937 random(1);
  const Profile profile = testing::random_operators(6, random);
  const Cluster cluster = testing::flat(4, 2e9);
  const internal::SoapProblem problem = testing::one_group(profile, cluster);
  Plan plan = split_plan(make_plan("one", {profile, cluster, 1, {}, {}, false}), 4);
  plan.schedule = "1f1b";
  for (int round = 0; round < 30; ++round) {
    internal::Strategy strategy;
    for (int op = 0; op < 6; ++op) {
      strategy.push_back(testing::random_configuration(problem, op, true, random));
      if (strategy.back().degrees.channels == 4) {
        strategy.back().devices.clear();  // as in the search
      }
      plan.layer_splits[profile.layers[op].name] = internal::layer_split_of(strategy.back(), 4);
    }
    EXPECT_NEAR(simulate_plan(plan, profile, cluster, profile.samples_per_microbatch).step_s,
                internal::TaskGraph(problem, strategy).cost_s(), 1e-9)
        << describe_splits(plan.layer_splits);
    EXPECT_EQ(plan_from({"plan.json", to_value(plan)}).layer_splits, plan.layer_splits);
  }
}

TEST(LayerSearch, APlanFileNamesTheSplitThatCannotRun) {
  for (const auto& [splits, message] : std::map<std::string, std::string>{
           {R"({"layer": "a", "samples": 3, "channels": 2})", "exceeds split_parts = 4"},
           {R"({"layer": "a", "channels": 2, "ranks": [1, 1]})", "2 different ranks"},
           {R"({"layer": "a", "sequence": 2, "channels": 2})", "by sequence and by channels"},
           {R"({"layer": "a", "ranks": []})", "different ranks"},
           {R"({"layer": "a", "ranks": [4]})", "from 0 to 3"},
           {R"({"layer": "a", "samples": 2, "rows": 3})", "exceeds split_parts = 4"},
           {R"({"layer": "a"}, {"layer": "a"})", "listed twice"},
           {R"({"layer": "b", "rows": 2})", "is in no stage"}}) {
    const std::string text = R"({"stages": [{"layers": ["a"], "ranks": [0, 1, 2, 3]}],
                                 "split_parts": 4, "layer_splits": [)" +
                             splits + "]}";
    try {
      plan_from(parse_json(text, "plan.json"));
      ADD_FAILURE() << splits;
    } catch (const Error& error) {
      EXPECT_THAT(error.what(), ::testing::HasSubstr(message));
    }
  }
}

}  // namespace
}  // namespace millrace
