#include "millrace/hosts/remote/hardware.h"

#include <gmock/gmock.h>

#include <vector>

namespace millrace::remote {
namespace {

using ::testing::ElementsAre;

// Fails unless exactly these rounds are measured.
std::vector<double> settle(const std::vector<std::vector<double>>& rounds, int most_rounds) {
  std::size_t count = 0;
  std::vector<double> speeds = settled_speeds([&] { return rounds.at(count++); }, most_rounds);
  EXPECT_EQ(count, rounds.size());
  return speeds;
}

TEST(SettledSpeeds, NoiseIsNoDifference) {
  EXPECT_THAT(settle({{100, 95, 107}}, 4), ElementsAre(100, 100, 100));
}

TEST(SettledSpeeds, AShortDisturbanceIsMeasuredAway) {
  EXPECT_THAT(settle({{100, 60}, {70, 98}}, 4), ElementsAre(100, 100));
}

TEST(SettledSpeeds, ASlowDeviceKeepsItsBest) {
  EXPECT_THAT(settle({{100, 45, 99}, {90, 50, 99}, {100, 48, 99}}, 3), ElementsAre(100, 50, 100));
}

TEST(PooledSpeeds, ProcessesOfOneMachineShowWhatTheyReachTogether) {
  const std::vector<ProcessSpeed> speeds = pooled_speeds({{"a", 100, 95},
                                                          {"b", 100, 100},
                                                          {"b", 96, 48},
                                                          {"b", 104, 52},
                                                          {"c", 50, 20},
                                                          {"a", 70, 98}});
  const auto is = [](double flops_per_s, int machine, double share) {
    return ::testing::FieldsAre(flops_per_s, machine, ::testing::DoubleEq(share));
  };
  EXPECT_THAT(speeds, ElementsAre(is(100, 0, 1), is(100, 1, 2.0 / 3), is(100, 1, 2.0 / 3),
                                  is(100, 1, 2.0 / 3), is(50, 4, 1), is(100, 0, 1)));
}

}  // namespace
}  // namespace millrace::remote
