#include "millrace/methods/cloud/autoscaler.h"

#include <gmock/gmock.h>

#include <algorithm>
#include <cmath>
#include <numeric>

namespace millrace::cloud {
namespace {

using ::testing::ElementsAre;
using ::testing::HasSubstr;
using ::testing::ThrowsMessage;

// A machine has one device and costs 1 a second.
Cluster rented(int machines) {
  Cluster cluster = free_cluster(machines);
  cluster.prices = Prices{.machine_per_hour = {3600}};
  return cluster;
}

TEST(Autoscaler, FollowsAHandTrace) {
  // Six requests of 4 s arrive at once. Machine 0 starts three by 10 s, where the demand of 2.4
  // exceeds what both machines serve. Machine 1 is ready at 13 s. At 20 s nothing waits.
  const ServiceLoad load{.arrivals_s = {0, 0, 0, 0, 0, 0, 25}, .service_s = 4, .duration_s = 30};
  const ServiceResult result =
      simulate_service(load, rented(2), {.interval_s = 10, .startup_s = 3}, 1);
  EXPECT_THAT(result.latencies_s, ElementsAre(4, 8, 12, 16, 17, 20, 4));
  EXPECT_THAT(result.events,
              ElementsAre(ScalingEvent{0, 1}, ScalingEvent{10, 2}, ScalingEvent{20, 1}));
  EXPECT_EQ(result.cost, 10 + 20 + 10);
}

TEST(Autoscaler, ChangesNothingBetweenItsThresholds) {
  // A demand of 3 on 4 machines is within 0.4 to 0.8, though the middle would take 5.
  ServiceLoad load{.service_s = 3, .duration_s = 100};
  for (int second = 0; second < 100; ++second) {
    load.arrivals_s.push_back(second);
  }
  EXPECT_THAT(simulate_service(load, rented(8), {.interval_s = 10}, 4).events,
              ElementsAre(ScalingEvent{0, 4}));
  EXPECT_THAT(simulate_service(load, rented(8), {.up = 0.7, .interval_s = 10}, 4).events,
              ElementsAre(ScalingEvent{0, 4}, ScalingEvent{10, 6}));
}

TEST(Autoscaler, CountsEachDeviceAtItsSpeed) {
  Cluster cluster = rented(3);
  cluster.relative_speed = {4, 1, 1};
  EXPECT_EQ(machines_for_demand(cluster, {}, 0), 1);
  EXPECT_EQ(machines_for_demand(cluster, {}, 2.3), 1);
  EXPECT_EQ(machines_for_demand(cluster, {}, 2.5), 2);
  EXPECT_EQ(machines_for_demand(cluster, {}, 100), 3);
  EXPECT_THAT(simulate_service({.arrivals_s = {0, 0}, .service_s = 4}, cluster, {}, 2).latencies_s,
              ElementsAre(1, 4));
}

TEST(Autoscaler, OneFixedDeviceIsAnMD1Queue) {
  const ServiceLoad load{.arrivals_s = poisson_arrivals({0.5}, 4e5, 1), .service_s = 1};
  const auto requests = static_cast<double>(load.arrivals_s.size());
  EXPECT_NEAR(requests, 2e5, 4 * std::sqrt(2e5));
  const std::vector<double> latencies_s =
      simulate_service(load, rented(4), {.fixed = true}, 1).latencies_s;
  // Pollaczek-Khinchine: 1 + 0.5 / (2 x (1 - 0.5)). The standard error is about 0.005.
  EXPECT_NEAR(std::accumulate(latencies_s.begin(), latencies_s.end(), 0.0) / requests, 1.5, 0.02);
}

TEST(Autoscaler, ArrivalsFollowTheirPeriods) {
  const std::vector<double> arrivals_s = poisson_arrivals({0, 10, 0}, 100, 1);
  ASSERT_NEAR(static_cast<double>(arrivals_s.size()), 1000, 4 * std::sqrt(1000));
  EXPECT_TRUE(std::ranges::is_sorted(arrivals_s));
  EXPECT_GE(arrivals_s.front(), 100);
  EXPECT_LE(arrivals_s.back(), 200);
}

TEST(Autoscaler, RejectsWhatItCannotSimulate) {
  EXPECT_THAT([] { poisson_arrivals({1e6}, 100, 1); }, ThrowsMessage<Error>(HasSubstr("--load")));
  const ScalingPolicy reversed{.up = 0.3};
  EXPECT_THAT([&] { simulate_service({}, rented(1), reversed, 1); },
              ThrowsMessage<Error>(HasSubstr("--down below --up")));
}

}  // namespace
}  // namespace millrace::cloud
