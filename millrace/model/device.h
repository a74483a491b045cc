// Devices that layers compute on: the host's cores, or what else libtorch has, such as GPUs.
//
// Only passes go there. Weights, gradient sums, optimizer state and all that ranks exchange stay in
// the host's memory, where every rule, collective and checkpoint finds them; passes read and add to
// copies (pass_views.h). Any thread.
#pragma once

#include <ATen/core/Tensor.h>
#include <c10/core/Device.h>

#include <string>
#include <vector>

namespace millrace {

// The device that [train] device names: "cpu", "cuda:1", or "cuda", of which a host's ranks take
// one after another; `place` is the rank's number among those. Throws Error(kUnsupported) where
// libtorch or the machine has none of the kind, or none of that number.
at::Device compute_device(const std::string& name, int place);

// "cpu", then those that are here: "cuda:0", "cuda:1".
std::vector<std::string> compute_devices();

// Returns when all work that this thread started there is done. Nothing to wait for on the host.
void synchronize(at::Device device);

// Brings a tensor there; one that is there, or undefined, stays as it is.
inline void move_to(at::Tensor& tensor, at::Device device) {
  if (tensor.defined() && tensor.device() != device) {
    tensor = tensor.to(device);
  }
}
inline at::Tensor on_host(at::Tensor tensor) {
  move_to(tensor, at::kCPU);
  return tensor;
}

}  // namespace millrace
