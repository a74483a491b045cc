// Copies between the host and a device that do not block the host, unlike Tensor::to(). They pass
// through pinned memory, and run on the calling thread's current stream. Any thread.
#pragma once

#include <ATen/core/Tensor.h>

#include <vector>

#include "millrace/model/device/streams.h"

namespace millrace {

// Uninitialized host memory, pinned for `device` unless that is the CPU. libtorch rounds its size
// up to a power of two, and caches it when it is freed.
at::Tensor pinned_empty(at::IntArrayRef sizes, at::ScalarType dtype, at::Device device);

// target.copy_(source). The host waits only for a copy from a device to the host, and for an upload
// of more than 256 MiB that is not pinned. A pinned source may be freed at once, but must not be
// written until the stream has run.
void queue_copy(const at::Tensor& target, const at::Tensor& source);

// Brings a tensor there by queue_copy(). One that is there, or undefined, stays as it is.
void move_to(at::Tensor& tensor, at::Device device);
inline at::Tensor on_device(at::Tensor tensor, at::Device device) {
  move_to(tensor, device);
  return tensor;
}
inline at::Tensor on_host(at::Tensor tensor) {
  move_to(tensor, at::kCPU);
  return tensor;
}

struct Download {
  at::Tensor host;  // valid after `done`
  DeviceEvent done;

  // Blocks the host. Earlier downloads of the same stream are then valid too.
  const at::Tensor& get() const {
    done.synchronize();
    return host;
  }
};

// Queues a contiguous copy to pinned memory. A host tensor is returned as it is, without a copy.
Download start_download(const at::Tensor& tensor);

// Returns the host tensors of start_download(), after one wait for each device.
std::vector<at::Tensor> download_all(const std::vector<at::Tensor>& tensors);

}  // namespace millrace
