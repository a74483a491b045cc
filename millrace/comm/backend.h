// How a world obtains c10d backends: from its wire for host tensors, and optionally for its device.
#pragma once

#include <c10/core/Device.h>

#include <functional>
#include <memory>
#include <string>

namespace c10d {
class Backend;
}  // namespace c10d

namespace millrace {

struct BackendPlace {
  std::string name;  // equal on all members, and of no other backend of the world
  int member = 0;
  int num_members = 1;
  double timeout_s = 60;         // the backend's own
  double connect_timeout_s = 0;  // for connecting, if that is longer
};

// Blocks until all members have called it. It must own all that it uses, because a caller that
// gives up leaves it running. The result is shared with the thread that aborts it.
using ConnectBackend = std::function<std::shared_ptr<c10d::Backend>(const BackendPlace&)>;

// Moves tensors between the devices of processes, as NCCL does.
struct DeviceBackend {
  std::string name;
  at::Device device;
  ConnectBackend connect;
};

// `place`: World::device_place() of the process's first rank.
using MakeDeviceBackend = std::function<DeviceBackend(int place)>;

}  // namespace millrace
