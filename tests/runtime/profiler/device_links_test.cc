#include <gtest/gtest.h>

#include <cstddef>
#include <string>

#include "millrace/runtime/profiler/measure_cluster.h"
#include "tests/comm/joined/joined_testing.h"
#include "tests/support/test_device.h"

namespace millrace {
namespace {

TEST(DeviceLinks, OverGlooTheTimesIncludeBothCopies) {
  const std::string device = at::Device(testing::test_device().type()).str();
  Worlds worlds = joined_worlds(2, 2, 60);
  testing::take_device_traffic();
  const auto errors = run_ranks(2, [&](int process) {
    const Cluster cluster =
        measure_cluster(*worlds[static_cast<std::size_t>(process)], "a machine", device);
    EXPECT_GT(cluster.levels.back().bandwidth_bytes_per_s, 0);
  });
  EXPECT_EQ(thrown(errors), "");
  const testing::DeviceTraffic traffic = testing::take_device_traffic();
  EXPECT_GT(traffic.to_host, 1 << 20);
  EXPECT_GT(traffic.to_device, 1 << 20);
}

}  // namespace
}  // namespace millrace
