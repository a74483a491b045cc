// DeviceBackend: moves tensors between the devices of processes without the host, as NCCL does. It
// knows no tags. Each call blocks until its operation is complete on the device, which needs the
// matching call in every other participant. `joined/device_transfers` therefore makes the calls
// from one thread, in an order that the processes agree on.
#pragma once

#include <ATen/core/Tensor.h>

#include <functional>
#include <memory>
#include <string>
#include <vector>

#include "millrace/transport/ordered_queue.h"

namespace millrace {

// Tensors are contiguous, not empty, and on device(); no stream has work left on them. A call runs
// its watchdog again and again while it waits, and ends with what that throws.
class DeviceBackend {
 public:
  virtual ~DeviceBackend() = default;
  virtual std::string name() const = 0;
  virtual at::Device device() const = 0;

  virtual void send(int process, const at::Tensor& tensor, const Watchdog& watchdog) = 0;
  virtual void receive(int process, const at::Tensor& tensor, const Watchdog& watchdog) = 0;
  // In place, with equal bits in all `processes` (ascending, this one among them).
  virtual void all_reduce_sum(const std::vector<int>& processes, const at::Tensor& tensor,
                              const Watchdog& watchdog) = 0;
};

// `place`: World::device_place() of the process's first rank.
using MakeDeviceBackend = std::function<std::unique_ptr<DeviceBackend>(int place)>;

}  // namespace millrace
