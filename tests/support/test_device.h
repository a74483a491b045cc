// A libtorch device type with two devices whose memory the host cannot access. Code that reads or
// writes such a tensor through a pointer ends in a segmentation fault. Operators run on the host.
#pragma once

#include <c10/core/Device.h>

#include <cstdint>

namespace millrace::testing {

// Device 0 or 1. Known to libtorch from the first call on. Any thread.
at::Device test_device(int index = 0);

// Bytes copied between the host and the test devices since the last call.
struct DeviceTraffic {
  int64_t to_device = 0;
  int64_t to_host = 0;
};
DeviceTraffic take_device_traffic();

}  // namespace millrace::testing
