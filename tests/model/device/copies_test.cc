#include "millrace/model/device/copies.h"

#include <ATen/ops/arange.h>
#include <gtest/gtest.h>

#include "tests/support/test_device.h"

namespace millrace {
namespace {

TEST(DeviceCopies, AnUploadDoesNotWaitAndReleasesItsSource) {
  const at::Tensor values = at::arange(12, at::kFloat).view({3, 4});
  for (const at::Tensor& expected : {values, values.t(), values.sum(), values.narrow(0, 0, 0)}) {
    const at::Tensor source = expected.clone();
    testing::take_device_counts();
    const at::Tensor there = on_device(source, testing::test_device(1));
    EXPECT_EQ(testing::take_device_counts().host_waits, 0);
    source.zero_();
    EXPECT_EQ(there.device(), testing::test_device(1));
    EXPECT_TRUE(there.cpu().equal(expected));
  }
}

TEST(DeviceCopies, WritingAPinnedSourceTooEarlyIsARace) {
  const at::Device device = testing::test_device();
  const at::Tensor pinned = pinned_empty({4}, at::kFloat, device).fill_(1);
  on_device(pinned, device);
  pinned.zero_();
  EXPECT_THROW(synchronize(device), c10::Error);
}

TEST(DeviceCopies, ADownloadIsValidOnlyAfterItsWait) {
  const at::Tensor values = at::arange(4, at::kFloat);
  const at::Tensor there = on_device(values, testing::test_device());
  testing::take_device_counts();
  const Download first = start_download(there);
  const Download second = start_download(there.neg_());
  EXPECT_FALSE(first.host.equal(values));
  EXPECT_TRUE(second.get().equal(values.neg()));
  EXPECT_TRUE(first.host.equal(values));
  EXPECT_EQ(testing::take_device_counts().host_waits, 1);
}

TEST(DeviceCopies, AStreamUploadsItsOwnDownloadWithoutAWait) {
  const at::Device device = testing::test_device();
  const at::Tensor values = at::arange(4, at::kFloat);
  testing::take_device_counts();
  const at::Tensor back = on_device(start_download(on_device(values, device)).host, device);
  EXPECT_EQ(testing::take_device_counts().host_waits, 0);
  EXPECT_TRUE(back.cpu().equal(values));
}

}  // namespace
}  // namespace millrace
