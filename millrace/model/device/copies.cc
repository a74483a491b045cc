#include "millrace/model/device/copies.h"

#include <ATen/Context.h>
#include <ATen/EmptyTensor.h>
#include <ATen/ops/empty.h>
#include <ATen/ops/empty_like.h>

#include <cstddef>
#include <optional>
#include <unordered_map>
#include <utility>

namespace millrace {
namespace {

// Larger tensors are weights, which are uploaded once. Their pinned copies would stay cached.
constexpr std::size_t kMostPinnedUploadBytes = std::size_t{256} << 20;

}  // namespace

// TensorOptions::pinned_memory() cannot name the type of device.
at::Tensor pinned_empty(at::IntArrayRef sizes, at::ScalarType dtype, at::Device device) {
  if (device.is_cpu()) {
    return at::empty(sizes, dtype);
  }
  return at::Tensor(
      at::detail::empty_generic(sizes, at::globalContext().getPinnedMemoryAllocator(device.type()),
                                c10::DispatchKeySet(c10::DispatchKey::CPU), dtype, std::nullopt));
}

void queue_copy(const at::Tensor& target, const at::Tensor& source) {
  if (target.is_cpu() || !source.is_cpu() || target.numel() == 0) {
    target.copy_(source);
    return;
  }
  const at::Device device = target.device();
  // For any other source, libtorch would make a temporary copy that is not pinned.
  const bool is_direct = source.is_contiguous() && source.sizes().equals(target.sizes()) &&
                         source.scalar_type() == target.scalar_type() &&
                         at::globalContext().isPinnedPtr(source.storage().data(), device.type());
  if (!is_direct && target.nbytes() > kMostPinnedUploadBytes) {
    target.copy_(source);
    return;
  }
  at::Tensor pinned = source;
  if (!is_direct) {
    pinned = pinned_empty(target.sizes(), target.scalar_type(), device);
    pinned.copy_(source);
  }
  target.copy_(pinned, /*non_blocking=*/true);
}

void move_to(at::Tensor& tensor, at::Device device) {
  if (!tensor.defined() || tensor.device() == device) {
    return;
  }
  if (!tensor.is_cpu() || device.is_cpu() || tensor.layout() != at::kStrided) {
    tensor = tensor.to(device);
    return;
  }
  at::Tensor there = at::empty_like(tensor, tensor.options().device(device));
  queue_copy(there, tensor);
  tensor = std::move(there);
}

Download start_download(const at::Tensor& tensor) {
  if (tensor.is_cpu()) {
    return {tensor, {}};
  }
  const at::Tensor host = pinned_empty(tensor.sizes(), tensor.scalar_type(), tensor.device());
  host.copy_(tensor.contiguous(), /*non_blocking=*/true);
  return {host, DeviceEvent::record(tensor)};
}

std::vector<at::Tensor> download_all(const std::vector<at::Tensor>& tensors) {
  std::vector<at::Tensor> copies;
  std::unordered_map<at::Device, DeviceEvent> last_copies;
  for (const at::Tensor& tensor : tensors) {
    const Download download = start_download(tensor);
    copies.push_back(download.host);
    last_copies[tensor.device()] = download.done;
  }
  for (const auto& [device, copy] : last_copies) {
    copy.synchronize();
  }
  return copies;
}

}  // namespace millrace
