#include "millrace/planning/planner/corrections.h"

#include <gmock/gmock.h>

#include <algorithm>
#include <vector>

#include "tests/planning/planner/planner_testing.h"

namespace millrace {
namespace {

using ::testing::DoubleNear;
using ::testing::Each;
using ::testing::ElementsAre;

TEST(SpeedCorrections, OnlyASteadyDifferenceIsADevicesOwn) {
  const std::vector<double> predicted_s = {1, 1, 1, 1, 0};
  EXPECT_THAT(speed_corrections({1, 1, 1, 1, 1}, predicted_s,
                                {{2, 2.1, 8, 6, 0}, {2, 1.9, 8, 2, 0}, {2, 2, 8, 2, 0}}),
              ElementsAre(0.5, 0.5, 0.125, 0.5, 0.5));
}

TEST(SpeedCorrections, AHostWithLittleWorkMayProveSlowerButNotFaster) {
  EXPECT_THAT(
      speed_corrections({1, 1, 1, 1, 0.25}, {1, 1, 0.2, 0.25, 1}, {{1, 1, 0.05, 0.5, 0.25}}),
      ElementsAre(1, 1, 1, 0.5, 1));
}

constexpr double kCorrectedBytesPerS = 1e7;

// Returns the transfers of a pipeline in both directions, one at a time.
std::vector<TraceTransfer> chain_transfers(const std::vector<double>& factors, int64_t bytes,
                                           double delay_s = 0) {
  std::vector<TraceTransfer> transfers;
  double now_s = 0;
  for (int round = 0; round < 16; ++round) {
    for (int from = 0; from + 1 < std::ssize(factors); ++from) {
      const double rate = kCorrectedBytesPerS * std::min(factors[from], factors[from + 1]);
      const double end_s = now_s + delay_s + static_cast<double>(bytes) / rate;
      transfers.push_back({from + round % 2, from + 1 - round % 2, "", bytes, now_s, end_s});
      now_s = end_s + 1;
    }
  }
  return transfers;
}

LinkCorrections corrected_from(const std::vector<TraceTransfer>& transfers,
                               const std::vector<double>& earlier) {
  const int hosts = static_cast<int>(earlier.size());
  return link_corrections(testing::flat(hosts, kCorrectedBytesPerS), {earlier}, transfers);
}

TEST(LinkCorrections, BlameTheSlowHostAndNotItsNeighbours) {
  for (int slow = 0; slow < 5; ++slow) {
    std::vector<double> factors(5, 1);
    factors[slow] = 0.25;
    const LinkCorrections found =
        corrected_from(chain_transfers(factors, 1'000'000), std::vector<double>(6, 1));
    factors.push_back(1);  // an idle host
    EXPECT_THAT(found.factors, ::testing::Pointwise(DoubleNear(1e-6), factors)) << slow;
  }
}

TEST(LinkCorrections, AQueueAtOneLinkIsNoSlowLink) {
  std::vector<TraceTransfer> transfers;
  for (int message = 0; message < 30; ++message) {
    transfers.push_back({0, 1 + message % 3, "", 1'000'000, 0, 0.1 * (message + 1)});
  }
  EXPECT_THAT(corrected_from(transfers, {1, 1, 1, 1}).factors, Each(DoubleNear(1, 1e-6)));
}

TEST(LinkCorrections, AClusterGetsTheLinksOfASlowProcessForAllOfItsDevices) {
  const Cluster cluster = testing::flat(6, kCorrectedBytesPerS);
  const std::vector<int> processes = {0, 0, 1, 1, 2, 2};
  EXPECT_EQ(with_measured_links(cluster, processes, chain_transfers({1, 1, 1}, 1'000'000)),
            cluster);
  const Cluster slowed =
      with_measured_links(cluster, processes, chain_transfers({1, 1, 0.25}, 1'000'000));
  EXPECT_NEAR(slowed.bandwidth_between(1, 5), kCorrectedBytesPerS / 4, 1);
  EXPECT_EQ(slowed.bandwidth_between(1, 3), kCorrectedBytesPerS);
  EXPECT_EQ(slowed.bandwidth_between(4, 5), kCorrectedBytesPerS);
}

TEST(LinkCorrections, ShortDelaysAreLatency) {
  const LinkCorrections found = corrected_from(chain_transfers({1, 1, 1}, 20'000, 0.01), {1, 1, 1});
  EXPECT_THAT(found.factors, Each(1));
  EXPECT_NEAR(found.extra_latency_s, 0.01, 1e-6);
}

TEST(LinkCorrections, ALinkStaysSlowUntilItsOwnTransfersAreFast) {
  const std::vector<TraceTransfer> without_last = chain_transfers({1, 1}, 100'000);
  EXPECT_THAT(corrected_from(without_last, {1, 1, 0.1}).factors,
              ElementsAre(DoubleNear(1, 1e-6), DoubleNear(1, 1e-6), 0.1));
  EXPECT_THAT(corrected_from(chain_transfers({1, 1, 1}, 100'000), {1, 1, 0.1}).factors,
              Each(DoubleNear(1, 1e-6)));
}

}  // namespace
}  // namespace millrace
