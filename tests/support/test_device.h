// A mock device for tests of the order of streams, which simulated GPUs (simulated_gpu.h) cannot
// show. It is a libtorch device type with two devices whose memory the host cannot access. Code
// that reads or writes such a tensor through a pointer ends in a segmentation fault. Operators run
// on the host, at once. As on CUDA, an operator throws if its tensors are on different devices
// (host tensors without dimensions aside), and each thread has a current device and a current
// stream on each.
//
// Every access is checked as if streams ran as late as CUDA allows. An operator throws a c10::Error
// that starts with "stream race" if no event or host wait orders it after a conflicting access, or
// after the last use of memory that its stream's allocator may have reused. A non-blocking download
// to pinned memory holds bytes of 0xFF until the host waits for it. Streams make no progress by
// themselves: querying an event is a host wait for it, as a polling loop would be. Only an event
// with timing is queried without waiting.
#pragma once

#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/core/stack.h>
#include <c10/core/Device.h>

#include <cstdint>
#include <map>
#include <set>
#include <string>
#include <utility>

namespace millrace::testing {

// Device 0 or 1. Known to libtorch from the first call on. Any thread.
at::Device test_device(int index = 0);

// The boxed kernel of most operators: runs the CPU's kernel on copies, and counts as one call.
void run_on_test_device(const c10::OperatorHandle& op, torch::jit::Stack* stack);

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

// Of all threads, since the last call.
struct DeviceCounts {
  // For a stream or an event, in a blocking or unpinned copy, and in operators such as item().
  int64_t host_waits = 0;
  int64_t operator_calls = 0;  // with copies, and without views and allocations
  int64_t allocations = 0;
  int64_t largest_allocation_bytes = 0;
  std::map<std::string, int64_t> calls;  // by name without the overload: "aten::mm"
  std::map<std::string, int64_t> waits;  // by cause: "stream", "event", "copy" or an operator
};
DeviceCounts take_device_counts();

// While it lives, the device ignores one kind of call, as if the code under test had left it out.
// With kEventRecords, no event ever happens, as on a device that hangs.
class IgnoredDeviceCalls {
 public:
  enum class Kind { kNothing, kStreamWaits, kHostWaits, kRecordOnStream, kEventRecords };

  explicit IgnoredDeviceCalls(Kind kind);
  ~IgnoredDeviceCalls();
  IgnoredDeviceCalls(const IgnoredDeviceCalls&) = delete;
  IgnoredDeviceCalls& operator=(const IgnoredDeviceCalls&) = delete;
};

}  // namespace millrace::testing
