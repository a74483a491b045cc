// Each ordering is tested twice: the mock device accepts it, and reports a race without it.
#include "millrace/model/device/streams.h"

#include <ATen/ops/empty.h>
#include <ATen/ops/ones.h>
#include <c10/core/StreamGuard.h>
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <functional>
#include <string>

#include "tests/base/caught.h"
#include "tests/support/test_device.h"

namespace millrace {
namespace {

using ::testing::HasSubstr;

class TwoStreams : public ::testing::Test {
 protected:
  // Returns the mock's complaint, if any.
  static std::string run_on(c10::Stream stream, const std::function<void()>& work) {
    const c10::StreamGuard guard(stream);
    try {
      work();
    } catch (const c10::Error& error) {
      return error.msg();
    }
    return "";
  }

  std::string produce() {
    return run_on(producer_, [this] {
      tensor_ = at::ones({8}, at::TensorOptions().device(device_));
      ready_ = DeviceEvent::record(tensor_);
    });
  }

  std::string consume() {
    return run_on(consumer_, [this] {
      ready_.wait();
      tensor_.sum();
      done_ = DeviceEvent::record(device_);
    });
  }

  const at::Device device_ = testing::test_device();
  const c10::Stream producer_ = background_stream(device_);
  const c10::Stream consumer_ = background_stream(device_);
  at::Tensor tensor_;
  DeviceEvent ready_;
  DeviceEvent done_;
};

TEST_F(TwoStreams, AReadWaitsForTheWriteButTheHostDoesNot) {
  testing::take_device_counts();
  ASSERT_EQ(produce(), "");
  EXPECT_THAT(run_on(consumer_, [&] { tensor_.sum(); }), HasSubstr("stream race: aten::sum reads"));
  EXPECT_EQ(consume(), "");
  EXPECT_EQ(testing::take_device_counts().host_waits, 0);
}

TEST_F(TwoStreams, AWriteWaitsForTheRead) {
  ASSERT_EQ(produce(), "");
  ASSERT_EQ(consume(), "");
  EXPECT_EQ(run_on(producer_, [&] { tensor_.sum(); }), "");
  EXPECT_THAT(run_on(producer_, [&] { tensor_.zero_(); }), HasSubstr("until aten::sum reads"));
  run_on(producer_, [&] { done_.wait(); });
  EXPECT_EQ(run_on(producer_, [&] { tensor_.zero_(); }), "");
}

TEST_F(TwoStreams, AnEventDoesNotCoverLaterWork) {
  ASSERT_EQ(produce(), "");
  run_on(producer_, [&] { tensor_.narrow(0, 0, 4).zero_(); });
  EXPECT_THAT(consume(), HasSubstr("stream race"));
  EXPECT_EQ(run_on(consumer_, [&] { tensor_.narrow(0, 4, 4).zero_(); }), "");
}

TEST_F(TwoStreams, OrderPassesThroughOtherStreamsAndTheHost) {
  ASSERT_EQ(produce(), "");
  ASSERT_EQ(consume(), "");
  const c10::Stream third = background_stream(device_);
  run_on(third, [&] { done_.wait(); });
  EXPECT_EQ(run_on(third, [&] { tensor_.zero_(); }), "");
  EXPECT_THAT(consume(), HasSubstr("stream race"));
  run_on(third, [&] { synchronize(device_); });
  EXPECT_EQ(consume(), "");
}

TEST_F(TwoStreams, FreedMemoryIsReusedUnlessItsReaderIsRecorded) {
  ASSERT_EQ(produce(), "");
  ASSERT_EQ(consume(), "");
  run_on(consumer_, [&] { record_on_stream(tensor_); });
  tensor_.reset();
  ASSERT_EQ(produce(), "");
  ASSERT_EQ(consume(), "");
  tensor_.reset();
  EXPECT_THAT(produce(), HasSubstr("a freed tensor"));
}

TEST_F(TwoStreams, ARecordedStreamProtectsOnlyTheReadsThatItWaitedFor) {
  const c10::Stream recorded = background_stream(device_);
  ASSERT_EQ(produce(), "");
  ASSERT_EQ(consume(), "");
  run_on(recorded, [&] {
    done_.wait();
    record_on_stream(tensor_);
  });
  tensor_.reset();
  ASSERT_EQ(produce(), "");
  ASSERT_EQ(consume(), "");
  run_on(recorded, [&] { record_on_stream(tensor_); });
  tensor_.reset();
  EXPECT_THAT(produce(), HasSubstr("a freed tensor"));
}

TEST_F(TwoStreams, NewMemoryBelongsToTheStreamThatAllocatedIt) {
  ASSERT_EQ(produce(), "");
  tensor_.reset();
  run_on(producer_, [&] { tensor_ = at::empty({8}, at::TensorOptions().device(device_)); });
  EXPECT_THAT(run_on(consumer_, [&] { tensor_.zero_(); }), HasSubstr("a freed tensor"));
  run_on(consumer_, [&] { ready_.wait(); });
  EXPECT_EQ(run_on(consumer_, [&] { tensor_.zero_(); }), "");
}

TEST_F(TwoStreams, AnEventOrdersACopyToAnotherDevice) {
  ASSERT_EQ(produce(), "");
  const c10::Stream other = background_stream(testing::test_device(1));
  const auto copy = [&] { tensor_.to(other.device()).sum(); };
  EXPECT_THAT(run_on(other, copy), HasSubstr("stream race"));
  run_on(other, [&] { ready_.wait(); });
  EXPECT_EQ(run_on(other, copy), "");
}

TEST_F(TwoStreams, AWaitForADeviceThatHangsTimesOut) {
  const DeviceTimeout timeout(0.01);
  const testing::IgnoredDeviceCalls hangs(testing::IgnoredDeviceCalls::Kind::kEventRecords);
  const Error error = caught([&] { synchronize(device_); });
  EXPECT_EQ(error.code(), ErrorCode::kTimeout);
  EXPECT_THAT(error.message(), HasSubstr(device_.str() + " has not finished"));
}

TEST(MockDevice, CountsWaitsCallsAndAllocations) {
  const at::Device device = testing::test_device();
  testing::take_device_counts();
  const at::Tensor values = at::ones({100}).to(device);
  EXPECT_EQ(values.view({10, 10}).neg().select(0, 0).select(0, 0).item<float>(), -1);
  const testing::DeviceCounts counts = testing::take_device_counts();
  EXPECT_EQ(counts.host_waits, 2);
  EXPECT_EQ(counts.operator_calls, 3);
  EXPECT_EQ(counts.calls.at("aten::neg"), 1);
  EXPECT_EQ(counts.allocations, 2);
  EXPECT_EQ(counts.largest_allocation_bytes, 400);
}

}  // namespace
}  // namespace millrace
