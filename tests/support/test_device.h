// A libtorch device type with two devices whose memory the host cannot access. Code that reads or
// writes such a tensor through a pointer ends in a segmentation fault. Operators run on the host,
// at once. As on CUDA, an operator throws if its tensors are on different devices (host tensors
// without dimensions aside), and each thread has a current device and a current stream on each.
#pragma once

#include <c10/core/Device.h>

#include <cstdint>
#include <set>
#include <utility>

namespace millrace::testing {

// Device 0 or 1. Known to libtorch from the first call on. Any thread.
at::Device test_device(int index = 0);

// Bytes copied between the host and the test devices since the last call. item() counts as its
// element's size, and equal() as one byte.
struct DeviceTraffic {
  int64_t to_device = 0;
  int64_t to_host = 0;
};
DeviceTraffic take_device_traffic();

// The device index and stream id of the operators since the last call. 0 is the default stream.
using DeviceStreams = std::set<std::pair<int, int64_t>>;
DeviceStreams take_used_streams();

}  // namespace millrace::testing
