#include "millrace/model/device.h"

#include <ATen/Context.h>
#include <c10/core/impl/VirtualGuardImpl.h>
#include <fmt/format.h>

#include <mutex>

#include "millrace/base/error.h"

namespace millrace {
namespace {

// 0 where libtorch was built without them, too.
int count_devices(at::DeviceType type) {
  return c10::impl::hasDeviceGuardImpl(type) ? c10::impl::VirtualGuardImpl(type).deviceCount() : 0;
}

// Layers that are whole on all parts stay equal, and a recomputed forward is the first, only if
// equal inputs give equal bits; and float32 is to mean 24 bits.
void ask_for_exact_kernels() {
  at::globalContext().setDeterministicCuDNN(true);
  at::globalContext().setAllowTF32CuDNN(false);
  at::globalContext().setAllowTF32CuBLAS(false);
}

[[noreturn]] void refuse(const std::string& name, const std::string& why) {
  throw Error(ErrorCode::kUnsupported, fmt::format("device `{}`: {}", name, why))
      .at_key("train.device");
}

}  // namespace

at::Device compute_device(const std::string& name, int place) {
  const at::Device device(name);
  if (device.is_cpu()) {
    return device;
  }
  if (!c10::impl::hasDeviceGuardImpl(device.type())) {
    refuse(name,
           "this libtorch was built without support for this device type; use `cpu`, or build "
           "Millrace with a libtorch that supports it");
  }
  const int count = count_devices(device.type());
  if (count == 0) {
    refuse(name,
           "no device of this type is visible; use `cpu`, or check the driver and "
           "CUDA_VISIBLE_DEVICES");
  }
  if (device.index() >= count) {
    refuse(name, fmt::format("the index is out of range; the number of visible devices is {}, and "
                             "indices start at 0",
                             count));
  }
  static std::once_flag asked;
  std::call_once(asked, ask_for_exact_kernels);
  return {device.type(),
          device.has_index() ? device.index() : static_cast<at::DeviceIndex>(place % count)};
}

std::vector<std::string> compute_devices() {
  std::vector<std::string> names = {"cpu"};
  for (int i = 0; i < count_devices(at::kCUDA); ++i) {
    names.push_back(fmt::format("cuda:{}", i));
  }
  return names;
}

void synchronize(at::Device device) {
  if (!device.is_cpu()) {
    const c10::impl::VirtualGuardImpl guard(device.type());
    guard.synchronizeStream(guard.getStream(device));
  }
}

}  // namespace millrace
