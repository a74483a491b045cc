// Compute devices: the CPU, or another of libtorch's, such as a GPU. A rank's state and activations
// stay on its device (parameter_store.h). Any thread.
#pragma once

#include <ATen/core/Tensor.h>
#include <c10/core/Device.h>
#include <c10/core/Stream.h>

#include <cstdint>
#include <functional>
#include <optional>
#include <string>
#include <vector>

#include "millrace/core/device_window.h"
#include "millrace/core/precision.h"
#include "millrace/model/device/copies.h"
#include "millrace/model/device/streams.h"

namespace millrace {

// The device that [train] device names: "cpu", "cuda:1", or "cuda". The last means the GPU with the
// index `place` modulo the visible GPUs, where `place` is the rank's World::device_place(). Throws
// Error(kUnsupported) where libtorch or the machine has none of the kind, or none of that number.
at::Device compute_device(const std::string& name, int place);

// The visible ones. 0 where libtorch was built without them, too.
int count_devices(at::DeviceType type);

// "cpu", then those that are here: "cuda:0", "cuda:1".
std::vector<std::string> compute_devices();

// A GPU's product name, such as "NVIDIA H100 PCIe". Without one, libtorch's name: "cuda:0".
std::string device_name(at::Device device);

// Equal where processes use the same device. For a GPU it is the UUID, because containers on one
// host may each call another GPU cuda:0.
std::string device_identity(at::Device device);

// Whether this CPU has instructions for matrix multiplications in that precision.
bool cpu_computes_in(Precision precision);

// A rank's device and its own stream there. Ranks that share a device do not wait for each other.
class DeviceStream {
 public:
  explicit DeviceStream(at::Device device = at::kCPU, double timeout_s = kDeviceTimeoutS);

  at::Device device() const { return stream_ ? stream_->device() : at::Device(at::kCPU); }
  // Makes them this thread's current ones for `work`, which runs after what this thread has
  // queued on the device before.
  void queue(const std::function<void()>& work) const;
  // The same, and then waits for the stream.
  void run(const std::function<void()>& work) const;

 private:
  std::optional<c10::Stream> stream_;  // none on the CPU
  double timeout_s_;                   // of each host wait
};

// Returns what libtorch's allocator has cached on the device, for any stream, to the driver.
void release_cached_memory(at::Device device);

}  // namespace millrace
