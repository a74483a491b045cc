#include <gmock/gmock.h>

#include <string>

#include "millrace/cli/torch/self_test_checks.h"
#include "tests/support/test_device.h"

namespace millrace {
namespace {

// The checks of several processes run in tests/processes/self_test_multiproc_test.sh.
TEST(SelfTest, EveryCheckOfOneProcessPassesOnTheTestDevice) {
  const std::string device = at::Device(testing::test_device().type()).str();
  for (const SelfTestCheck& check : self_test_checks()) {
    if (check.processes == 1) {
      SCOPED_TRACE(check.name);
      EXPECT_EQ(why_skipped(check, device), "");
      testing::take_device_traffic();
      EXPECT_NE(check.run(device, nullptr), "");
      if (check.name != "links") {  // see tests/runtime/profiler/device_links_test.cc
        EXPECT_EQ(testing::take_device_traffic().to_device > 0, check.name != "device-name");
      }
    }
  }
}

TEST(SelfTest, SaysWhyACheckIsSkipped) {
  SelfTestCheck check;
  check.needs_device = true;
  EXPECT_EQ(why_skipped(check, "cpu"), "needs a GPU");
  check.processes = 2;
  EXPECT_THAT(why_skipped(check, testing::test_device().str()),
              ::testing::HasSubstr("a GPU for each process"));
  check.processes = 3;
  EXPECT_EQ(why_skipped(check, testing::test_device().str()), "needs 3 GPUs, found 2");
}

}  // namespace
}  // namespace millrace
