// Plans with split layers, against times counted by hand.
#include "millrace/planning/sim/split.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "millrace/planning/schedule/split.h"
#include "tests/base/caught.h"

namespace millrace {
namespace {

// a, which can be split in 4; t, which cannot; b, in 2.
Profile three_layers() {
  Profile profile;
  profile.samples_per_microbatch = 10;
  for (const auto& [name, parts] : {std::pair{"a", 4}, {"t", 1}, {"b", 2}}) {
    LayerProfile layer;
    layer.name = name;
    layer.forward_s = 4;
    layer.input_gradient_s = profile.layers.empty() ? 0 : 2;
    layer.weight_gradient_s = 2;
    layer.output_bytes = 1000;
    layer.parameter_bytes = parts == 1 ? 0 : 800;
    layer.most_parts = parts;
    profile.layers.push_back(layer);
  }
  make_chain(profile);
  return profile;
}

Cluster slow_links() {
  Cluster cluster = free_cluster(4);
  cluster.levels.front().bandwidth_bytes_per_s = 100;
  cluster.levels.front().latency_s = 0.5;
  return cluster;
}

Plan one_stage(std::vector<int> replicas, int parts) {
  Plan plan;
  plan.workers = static_cast<int>(replicas.size());
  plan.stages = {{{"a", "t", "b"}, std::move(replicas)}};
  return split_plan(plan, parts);
}

TEST(SplitPrediction, DividesComputeAndAddsMeetings) {
  const Profile profile = three_layers();
  const Cluster cluster = slow_links();
  const Profile part = profile_of_part(profile, 2, cluster);
  EXPECT_DOUBLE_EQ(part.layers[0].forward_s, 2 + 0.5 + 500 / 100.0);
  EXPECT_EQ(part.layers[0].input_gradient_s, 0);
  EXPECT_EQ(part.layers[0].parameter_bytes, 400);
  EXPECT_EQ(part.layers[1], profile.layers[1]) << "nothing to split";
  EXPECT_DOUBLE_EQ(part.layers[2].input_gradient_s, 1 + cluster.all_reduce_s({0, 1}, 1000));
  EXPECT_EQ(profile_of_part(profile, 1, cluster), profile);
  EXPECT_EQ(profile_of_part(profile, 4, cluster).layers[2].forward_s, 4) << "too narrow";
  EXPECT_EQ(profile_of_part(part, 2, cluster), part) << "split once";
  EXPECT_THAT(caught([&] { profile_of_part(profile, 8, cluster); }).what(),
              ::testing::HasSubstr("the cluster has 4"));
}

TEST(SplitPrediction, AStepIsThatOfOnePartOnAllRanks) {
  const Simulation simulation = simulate_plan(one_stage({0}, 2), three_layers(), slow_links(), 10);
  const double gathers_s = 2 * (0.5 + 5);
  const double sum_s = 2 * 0.5 + 10;
  EXPECT_DOUBLE_EQ(simulation.step_s, 3 + 8 + 4 + gathers_s + sum_s);
  ASSERT_EQ(simulation.ranks.size(), 2U);
  EXPECT_EQ(simulation.ranks[1].memory.weight_bytes, 800);
}

// Each part reduces half of the 1,600 bytes, but both over one link.
TEST(SplitPrediction, PartsInOneMachineShareItsLink) {
  Cluster cluster = free_cluster(2);
  cluster.levels.push_back(cluster.levels.front());
  cluster.levels.back().bandwidth_bytes_per_s = 100;
  EXPECT_NEAR(simulate_plan(one_stage({0, 1}, 2), three_layers(), cluster, 20).step_s, 15 + 16,
              1e-6);
}

TEST(ClusterOfReplicas, ADeviceStandsForAllPartsOfOne) {
  Cluster cluster;
  cluster.levels.resize(2);
  cluster.levels[0].size = 4;
  cluster.levels[0].bandwidth_bytes_per_s = 600;
  cluster.levels[1].size = 3;
  cluster.levels[1].bandwidth_bytes_per_s = 60;
  cluster.relative_speed = {1, 2, 3, 4, 5, 6, 6, 5, 4, 3, 2, 1};
  cluster.links = {{2, 10, 7, 0}, {1, 5, 9, 0}};
  EXPECT_EQ(cluster_of_replicas(cluster, 1), cluster);

  EXPECT_EQ(cluster_of_part(cluster, 2).speed_of(10), 1) << "it waits for device 11";
  const Cluster pairs = cluster_of_replicas(cluster, 2);
  EXPECT_THAT(pairs.relative_speed, ::testing::ElementsAre(1, 3, 5, 5, 3, 1));
  EXPECT_EQ(pairs.bandwidth_between(0, 1), 600);
  EXPECT_EQ(pairs.bandwidth_between(0, 2), 30);
  EXPECT_EQ(pairs.bandwidth_between(1, 5), 7);

  const Cluster straddling = cluster_of_replicas(cluster, 3);
  EXPECT_EQ(straddling.num_devices(), 4);
  EXPECT_EQ(straddling.bandwidth_between(0, 1), 20);
}

}  // namespace
}  // namespace millrace
