// A message between threads orders the receiver's stream, and protects its memory.
#include <ATen/ops/ones.h>
#include <c10/core/StreamGuard.h>
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <string>

#include "millrace/comm/inproc/inproc.h"
#include "millrace/model/device/streams.h"
#include "tests/support/test_device.h"

namespace millrace {
namespace {

// Returns the mock's complaint, if any. The second message may reuse the memory of the first.
std::string pass_two_messages(testing::IgnoredDeviceCalls::Kind kind) {
  const at::Device device = testing::test_device();
  const c10::Stream sender = background_stream(device);
  const c10::Stream receiver = background_stream(device);
  InprocWorld world(2, 60);
  const testing::IgnoredDeviceCalls ignored(kind);
  try {
    for (int i = 0; i < 2; ++i) {
      c10::StreamGuard guard(sender);
      world.communicator(0)->send(1, {}, at::ones({4}, at::TensorOptions().device(device)));
      guard.reset_stream(receiver);
      world.communicator(1)->receive(0, {}, nullptr, nullptr).sum();
    }
  } catch (const c10::Error& error) {
    return error.msg();
  }
  return "";
}

TEST(MessageEvent, NeedsItsWaitAndItsRecordButNoHostWait) {
  using Kind = testing::IgnoredDeviceCalls::Kind;
  testing::take_device_counts();
  EXPECT_EQ(pass_two_messages(Kind::kNothing), "");
  EXPECT_EQ(testing::take_device_counts().host_waits, 0);
  EXPECT_THAT(pass_two_messages(Kind::kStreamWaits), ::testing::HasSubstr("without waiting"));
  EXPECT_THAT(pass_two_messages(Kind::kRecordOnStream), ::testing::HasSubstr("a freed tensor"));
}

}  // namespace
}  // namespace millrace
