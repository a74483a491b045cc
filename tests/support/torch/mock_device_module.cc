// The test device as a library that tests/python/mock_device.py loads, and that workers preload.
#include <cstdint>
#include <map>
#include <optional>
#include <string>

#include "tests/support/test_device.h"
#include "tests/support/test_device_kernels.h"

extern "C" [[gnu::constructor]] void millrace_register_mock_device() {
  millrace::testing::test_device();
}

// `kind` is an IgnoredDeviceCalls::Kind, and holds until the next call.
extern "C" void millrace_ignore_mock_calls(int kind) {
  using millrace::testing::IgnoredDeviceCalls;
  static std::optional<IgnoredDeviceCalls> ignored;
  ignored.emplace(static_cast<IgnoredDeviceCalls::Kind>(kind));
}

// Calls `visit` with each count since the last call.
extern "C" void millrace_take_mock_counts(void (*visit)(const char* name, int64_t count)) {
  const millrace::testing::DeviceCounts counts = millrace::testing::take_device_counts();
  const millrace::testing::DeviceTraffic traffic = millrace::testing::take_device_traffic();
  visit("bytes_to_device", traffic.to_device);
  visit("bytes_to_host", traffic.to_host);
  visit("host_waits", counts.host_waits);
  visit("operator_calls", counts.operator_calls);
  for (const auto& [device, stream] : millrace::testing::take_used_streams()) {
    visit(("streams of device " + std::to_string(device)).c_str(), 1);
  }
  for (const auto& [name, count] : counts.calls) {
    visit(name.c_str(), count);
  }
  for (const auto& [cause, count] : counts.waits) {
    visit(("wait for " + cause).c_str(), count);
  }
}
