#include "millrace/runtime/call/spare_memory.h"

#include <gtest/gtest.h>

namespace millrace {
namespace {

TEST(SpareMemory, IsHalfOfWhatTheGrownPeakLeaves) {
  const DeviceUse use{.free_bytes = 1000, .own_bytes = 200, .peak_bytes = 400};
  EXPECT_EQ(spare_bytes(use, {.growth = 1}), 400);
  EXPECT_EQ(spare_bytes(use, {.growth = 2}), 200);
  EXPECT_LT(spare_bytes(use, {.growth = 4}), 0);
}

TEST(SpareMemory, ProcessesOfOneHostDivideTheFreeBytes) {
  const DeviceUse use{.free_bytes = 1000, .own_bytes = 200, .peak_bytes = 400};
  EXPECT_EQ(spare_bytes(use, {.growth = 1, .processes = 2}), 150);
  EXPECT_EQ(spare_bytes(use, {.growth = 1, .processes = 5}), 0);
}

TEST(SpareMemory, PendingCallsShareADevicesLimit) {
  MemoryGrant first = reserve_within(at::kCPU, 100)(60);
  const ReserveMemory later = reserve_within(at::kCPU, 100);
  ASSERT_NE(first, nullptr);
  EXPECT_EQ(later(60), nullptr);
  EXPECT_NE(later(40), nullptr);
  EXPECT_NE(reserve_within(at::Device(at::kCUDA, 0), 100)(60), nullptr);
  first.reset();
  EXPECT_NE(later(100), nullptr);
}

}  // namespace
}  // namespace millrace
