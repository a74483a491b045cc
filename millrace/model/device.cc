#include "millrace/model/device.h"

#include <ATen/Context.h>
#include <c10/core/CachingDeviceAllocator.h>
#include <c10/core/StreamGuard.h>
#include <c10/core/impl/VirtualGuardImpl.h>
#include <fmt/format.h>

#include <fstream>
#include <set>

#include "millrace/base/cores.h"
#include "millrace/base/cuda.h"
#include "millrace/base/error.h"
#include "millrace/model/device/peer_copies.h"

namespace millrace {
namespace {

[[noreturn]] void refuse(const std::string& name, const std::string& why) {
  throw Error(ErrorCode::kUnsupported, fmt::format("device `{}`: {}", name, why))
      .at_key("train.device");
}

// Empty for a device that NVIDIA's driver does not know.
Gpu gpu_of(at::Device device) {
  const std::size_t index = static_cast<unsigned char>(device.index());
  return device.is_cuda() && index < cuda_driver().gpus.size() ? cuda_driver().gpus[index] : Gpu();
}

}  // namespace

int count_devices(at::DeviceType type) {
  if (type == at::kCUDA) {
    if (!cuda_driver().gpus.empty()) {
      load_torch_cuda();
    }
    // Without a GPU, tracing in Python installs a CUDA device guard that claims to have one.
    return static_cast<int>(at::getNumGPUs());
  }
  return c10::impl::hasDeviceGuardImpl(type) ? c10::impl::VirtualGuardImpl(type).deviceCount() : 0;
}

at::Device compute_device(const std::string& name, int place) {
  const at::Device device(name);
  if (device.is_cpu()) {
    return device;
  }
  if (device.is_cuda()) {
    if (load_torch_cuda().empty() && !at::detail::getCUDAHooks().isBuilt()) {
      refuse(name,
             "this program used libtorch before CUDA was loaded; use `cpu`, or build Millrace with "
             "-DMILLRACE_CUDA=ON");
    }
    if (count_devices(at::kCUDA) == 0) {
      refuse(name, why_no_gpu());
    }
    at::globalContext().lazyInitDevice(at::kCUDA);
  }
  if (!c10::impl::hasDeviceGuardImpl(device.type())) {
    refuse(name,
           "this libtorch was built without support for this device type; use `cpu`, or build "
           "Millrace with a libtorch that supports it");
  }
  const int count = count_devices(device.type());
  if (count == 0) {
    refuse(name, "no device of this type is visible; use `cpu`, or check the driver");
  }
  if (device.index() >= count) {
    refuse(name, fmt::format("the index is out of range; the number of visible devices is {}, and "
                             "indices start at 0",
                             count));
  }
  if (device.is_cuda() && count > 1) {
    guard_peer_copies();
  }
  return {device.type(),
          device.has_index() ? device.index() : static_cast<at::DeviceIndex>(place % count)};
}

bool cpu_computes_in(Precision precision) {
  // The flags of x86-64 and of AArch64.
  const std::set<std::string> wanted =
      precision == Precision::kBf16 ? std::set<std::string>{"avx512_bf16", "amx_bf16", "bf16"}
                                    : std::set<std::string>{"avx512_fp16", "amx_fp16", "asimdhp"};
  bool found = precision == Precision::kFull;
  std::ifstream words(found ? "" : "/proc/cpuinfo");
  for (std::string word; !found && words >> word;) {
    found = wanted.contains(word);
  }
  return found;
}

std::vector<std::string> compute_devices() {
  std::vector<std::string> names = {"cpu"};
  for (int i = 0; i < count_devices(at::kCUDA); ++i) {
    names.push_back(fmt::format("cuda:{}", i));
  }
  return names;
}

std::string device_name(at::Device device) {
  const std::string product = gpu_of(device).name;
  return product.empty() ? device.str() : product;
}

std::string device_identity(at::Device device) {
  const std::string uuid = gpu_of(device).uuid;
  return uuid.empty() ? fmt::format("{} {}", machine_id(), device.str()) : uuid;
}

DeviceStream::DeviceStream(at::Device device, double timeout_s) : timeout_s_(timeout_s) {
  if (!device.is_cpu()) {
    stream_ = c10::impl::VirtualGuardImpl(device.type()).getNewStream(device);
  }
}

void DeviceStream::queue(const std::function<void()>& work) const {
  const DeviceTimeout timeout(timeout_s_);
  const DeviceEvent earlier = DeviceEvent::record(device());
  const c10::OptionalStreamGuard guard(stream_);  // sets the device too
  earlier.wait();
  work();
}

void DeviceStream::run(const std::function<void()>& work) const {
  queue([&] {
    work();
    synchronize(device());
  });
}

void release_cached_memory(at::Device device) {
  auto* allocator = device.is_cpu()
                        ? nullptr
                        : dynamic_cast<c10::DeviceAllocator*>(c10::GetAllocator(device.type()));
  if (allocator != nullptr) {
    allocator->emptyCache();
  }
}

}  // namespace millrace
