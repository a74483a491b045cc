// Planner fusion-llm: its clusters and orders, the search against enumeration of its whole family,
// how often slow links are crossed, and how far it is from the best over all orders of devices.
#include <gtest/gtest.h>

#include <algorithm>
#include <iostream>
#include <limits>
#include <numeric>
#include <random>
#include <set>

#include "millrace/methods/fusion_llm/fence.h"
#include "millrace/planning/planner/device_chain/device_clusters.h"
#include "tests/base/caught.h"
#include "tests/planning/planner/planner_testing.h"

namespace millrace {
namespace {

constexpr double kNever = std::numeric_limits<double>::infinity();

struct Instance {
  Profile profile;  // of a minibatch
  Cluster cluster;
  int workers = 1;
  int microbatches = 1;
};

int below(std::mt19937_64& random, int n) {
  return static_cast<int>(random() % static_cast<uint64_t>(n));
}

// Two clusters joined by a link that is slower by 2 to 8. Speeds, bandwidths and microbatches are
// powers of two and all else whole, so that every sum and quotient is exact.
Instance random_instance(std::mt19937_64& random, int most_workers) {
  Instance instance;
  instance.microbatches = 1 << below(random, 4);
  std::vector<testing::Layer> layers(static_cast<std::size_t>(2 + below(random, 5)));
  for (testing::Layer& layer : layers) {
    layer.compute_s = 8 * below(random, 12);
    layer.output_bytes = below(random, 8) * 8;
    layer.parameter_bytes = below(random, 6);
  }
  instance.profile = testing::chain(layers);
  for (LayerProfile& layer : instance.profile.layers) {
    layer.stash_bytes = below(random, 6) * 8;
  }
  const int inside = 1 << (3 + below(random, 3));
  const int across = inside >> (1 + below(random, 3));
  const double latency_s = 0.5 * below(random, 2);
  instance.workers = std::min(most_workers, 3 + below(random, 3));
  instance.cluster = instance.workers == 4 ? testing::two_levels(2, 2, inside, across)
                                           : testing::flat(instance.workers, inside);
  if (instance.workers != 4) {
    const int first = 1 + below(random, instance.workers - 1);
    for (int a = 0; a < first; ++a) {
      for (int b = first; b < instance.workers; ++b) {
        instance.cluster.links.push_back({a, b, static_cast<double>(across), latency_s});
      }
    }
  }
  instance.cluster.relative_speed.clear();
  for (int device = 0; device < instance.workers; ++device) {
    instance.cluster.relative_speed.push_back(1 << below(random, 4));
  }
  if (below(random, 3) == 0) {
    instance.cluster.memory_bytes = 40 + below(random, 120);
  }
  return instance;
}

// The objective of the paper, written out: least over every cut and every choice of devices along
// one order.
double best_along(const Instance& instance, const std::vector<int>& order,
                  std::optional<int> stages) {
  const std::vector<LayerProfile>& layers = instance.profile.layers;
  const Cluster& cluster = instance.cluster;
  const double n = instance.microbatches;
  double best = kNever;
  const auto extend = [&](const auto& self, std::size_t done, int place, double sum, double longest,
                          int used) -> void {
    if (done == layers.size()) {
      if (!stages || used == *stages) {
        best = std::min(best, sum + (n - 1) * longest);
      }
      return;
    }
    for (int next = place + 1; next < static_cast<int>(order.size()); ++next) {
      const int device = order[static_cast<std::size_t>(next)];
      double link_s = 0;
      if (done > 0) {
        const int before = order[static_cast<std::size_t>(place)];
        link_s = 2 * cluster.latency_between(before, device) +
                 2 * static_cast<double>(layers[done - 1].output_bytes) / n /
                     cluster.bandwidth_between(before, device);
      }
      double seconds = 0;
      double parameter_bytes = 0;
      double stash_bytes = 0;
      for (std::size_t end = done + 1; end <= layers.size(); ++end) {
        seconds += layers[end - 1].compute_s() / n / cluster.speed_of(device);
        parameter_bytes += static_cast<double>(layers[end - 1].parameter_bytes);
        stash_bytes += static_cast<double>(layers[end - 1].stash_bytes);
        // Weights, gradient and one buffer of optimizer state; the whole minibatch's stash.
        if (3 * parameter_bytes + stash_bytes > cluster.memory_bytes) {
          break;
        }
        self(self, end, next, sum + link_s + seconds, std::max({longest, link_s, seconds}),
             used + 1);
      }
    }
  };
  extend(extend, 0, -1, 0, 0, 0);
  return best;
}

double best_over(const Instance& instance, bool only_fenced, std::optional<int> stages) {
  const std::vector<std::vector<int>> clusters =
      internal::device_clusters(instance.cluster, instance.workers);
  std::vector<int> order(static_cast<std::size_t>(instance.workers));
  std::iota(order.begin(), order.end(), 0);
  double best = kNever;
  do {
    if (!only_fenced ||
        internal::crossings(order, clusters) == static_cast<int>(clusters.size()) - 1) {
      best = std::min(best, best_along(instance, order, stages));
    }
  } while (std::next_permutation(order.begin(), order.end()));
  return best;
}

// Seconds of the planner's answer; never where it refuses.
double planned(const Instance& instance, std::optional<int> stages, Plan* plan = nullptr) {
  PlanRequest request{instance.profile, instance.cluster, instance.workers, stages, {}, false};
  request.microbatches = instance.microbatches;
  try {
    Plan made = make_plan("fusion-llm", request);
    if (plan != nullptr) {
      *plan = made;
    }
    return made.objective_s;
  } catch (const Error& error) {
    EXPECT_EQ(error.code(), ErrorCode::kInvalidArgument);
    return kNever;
  }
}

TEST(FusionLlm, EqualsEnumerationOfItsFamily) {
  std::mt19937_64 random(11);
  int infeasible = 0;
  int together = 0;
  for (int i = 0; i < 400; ++i) {
    const Instance instance = random_instance(random, 5);
    const double expected_s = best_over(instance, true, std::nullopt);
    Plan plan;
    EXPECT_EQ(planned(instance, std::nullopt, &plan), expected_s) << "instance " << i;
    infeasible += expected_s == kNever ? 1 : 0;
    together += plan.num_stages() > 1 ? 1 : 0;
  }
  EXPECT_GT(infeasible, 5);
  EXPECT_GT(together, 100);
}

TEST(FusionLlm, EqualsEnumerationWhereTheNumberOfStagesIsGiven) {
  std::mt19937_64 random(12);
  for (int i = 0; i < 200; ++i) {
    const Instance instance = random_instance(random, 4);
    const int most = std::min(instance.workers, static_cast<int>(instance.profile.layers.size()));
    const int stages = 1 + below(random, most);
    EXPECT_EQ(planned(instance, stages), best_over(instance, true, stages)) << "instance " << i;
  }
}

TEST(FusionLlm, CrossesTheSlowLinkBetweenTwoClustersAtMostOnce) {
  std::mt19937_64 random(13);
  int crossed[2] = {0, 0};
  for (int i = 0; i < 300; ++i) {
    const Instance instance = random_instance(random, 5);
    const std::vector<std::vector<int>> clusters =
        internal::device_clusters(instance.cluster, instance.workers);
    ASSERT_EQ(clusters.size(), 2U);
    Plan plan;
    if (planned(instance, std::nullopt, &plan) == kNever) {
      continue;
    }
    std::vector<int> devices;
    for (const PlanStage& stage : plan.stages) {
      devices.push_back(stage.ranks[0]);
    }
    const int count = internal::crossings(devices, clusters);
    ASSERT_LE(count, 1);
    ++crossed[count];
  }
  EXPECT_GT(crossed[0], 20);
  EXPECT_GT(crossed[1], 20);
}

// Not a promise of the method: a figure for docs/benchmarks.md. It fails when the search gets
// worse.
TEST(FusionLlm, StaysNearTheBestOverAllOrdersOfDevices) {
  std::mt19937_64 random(14);
  int cases = 0;
  int best = 0;
  int missed = 0;
  double worst = 1;
  for (int i = 0; i < 200; ++i) {
    const Instance instance = random_instance(random, 5);
    const double all_s = best_over(instance, false, std::nullopt);
    const double own_s = planned(instance, std::nullopt);
    EXPECT_GE(own_s, all_s);
    if (all_s == kNever) {
      continue;
    }
    ++cases;
    if (own_s == kNever) {
      ++missed;
      continue;
    }
    best += own_s == all_s ? 1 : 0;
    worst = std::max(worst, own_s / all_s);
  }
  std::cout << "best of all orders in " << best << " of " << cases << ", worst " << worst
            << " times it, " << missed << " without a plan where there is one\n";
  EXPECT_GE(best, cases * 85 / 100);
  EXPECT_LE(worst, 1.5);
}

TEST(FusionLlm, ManyMicrobatchesWithoutAFlushCareForTheSlowestAlone) {
  const Profile profile = testing::chain(std::vector<testing::Layer>(8));
  Cluster cluster = free_cluster(4);
  cluster.memory_bytes = 1e18;
  PlanRequest request{profile, cluster, 4, {}, {}, false};
  request.schedule = "pipedream";
  const Plan plan = make_plan("fusion-llm", request);
  EXPECT_EQ(testing::shape(plan), "2x1 2x1 2x1 2x1");
  EXPECT_EQ(plan.microbatches, 1);
  EXPECT_NEAR(plan.objective_s, 2, 0.01);
}

TEST(FusionLlm, ClustersStandAboveTheLargestGap) {
  Cluster cluster = testing::two_levels(2, 3, 64, 48);
  cluster.links.push_back({0, 1, 16, 0});
  using Sets = std::vector<std::vector<int>>;
  // 16, 48, 64: the gap is at 48, above which all hang together.
  EXPECT_EQ(internal::device_clusters(cluster, 6), (Sets{{0, 1, 2, 3, 4, 5}}));
  cluster.levels[1].bandwidth_bytes_per_s = 8;
  // 8, 16, 64: the gap is at 64, and devices 0 and 1 have no fast link left.
  EXPECT_EQ(internal::device_clusters(cluster, 6), (Sets{{0}, {1}, {2, 3}, {4, 5}}));
  EXPECT_EQ(internal::device_clusters(testing::two_levels(2, 2, 15, 8), 4), (Sets{{0, 1, 2, 3}}));
}

TEST(FusionLlm, EqualDevicesLeaveFewOrders) {
  const Cluster cluster = testing::two_levels(4, 2, 64, 1);
  const auto clusters = internal::device_clusters(cluster, 8);
  EXPECT_EQ(internal::fence_orders(cluster, clusters, 1e9).orders.size(), 1U);
  Cluster unequal = cluster;
  unequal.relative_speed = {1, 2, 3, 4, 5, 6, 7, 8};
  const internal::FenceOrders all = internal::fence_orders(unequal, clusters, 1e9);
  EXPECT_TRUE(all.every_inner);
  EXPECT_EQ(all.orders.size(), 2U * 24 * 24);
  EXPECT_EQ(all.orders.front(), (std::vector<int>{3, 2, 1, 0, 7, 6, 5, 4}));
  const internal::FenceOrders few = internal::fence_orders(unequal, clusters, 100);
  EXPECT_TRUE(few.every_outer);
  EXPECT_FALSE(few.every_inner);
  EXPECT_EQ(few.orders.size(), 2U);
}

TEST(FusionLlm, ManyClustersStandByGreed) {
  Cluster cluster = testing::two_levels(2, 7, 64, 8);
  cluster.relative_speed.assign(14, 1);
  cluster.relative_speed[6] = 2;
  cluster.links.push_back({7, 2, 16, 0});
  const auto clusters = internal::device_clusters(cluster, 14);
  ASSERT_EQ(clusters.size(), 7U);
  const internal::FenceOrders orders = internal::fence_orders(cluster, clusters, 1e9);
  EXPECT_FALSE(orders.every_outer);
  ASSERT_EQ(orders.orders.size(), 1U);
  EXPECT_EQ(orders.orders[0], (std::vector<int>{6, 7, 2, 3, 0, 1, 4, 5, 8, 9, 10, 11, 12, 13}));
}

TEST(FusionLlm, SaysWhatDoesNotFit) {
  const Profile profile = testing::chain({{1, 1000, 0}, {1, 1000, 0}});
  Cluster cluster = testing::flat(2, 1);
  cluster.memory_bytes = 2000;
  const Error error = caught([&] {
    make_plan("fusion-llm", {profile, cluster, 2, {}, {}, false});
  });
  EXPECT_EQ(error.code(), ErrorCode::kInvalidArgument);
  EXPECT_NE(error.message().find("2.0 kB"), std::string::npos) << error.message();
}

}  // namespace
}  // namespace millrace
