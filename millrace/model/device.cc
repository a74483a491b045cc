#include "millrace/model/device.h"

#include <ATen/Context.h>
#include <c10/core/CachingDeviceAllocator.h>
#include <c10/core/StreamGuard.h>
#include <c10/core/impl/VirtualGuardImpl.h>
#include <dlfcn.h>
#include <fmt/format.h>

#include <array>
#include <fstream>
#include <mutex>
#include <set>

#include "millrace/base/error.h"

namespace millrace {
namespace {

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

// From the driver's C interface, which needs no CUDA header. Empty if it does not answer.
std::string cuda_product_name(int index) {
  static void* const driver = ::dlopen("libcuda.so.1", RTLD_NOW);
  if (driver == nullptr) {
    return "";
  }
  const auto init = reinterpret_cast<int (*)(unsigned)>(::dlsym(driver, "cuInit"));
  const auto find = reinterpret_cast<int (*)(int*, int)>(::dlsym(driver, "cuDeviceGet"));
  const auto get_name =
      reinterpret_cast<int (*)(char*, int, int)>(::dlsym(driver, "cuDeviceGetName"));
  std::array<char, 256> name{};
  int handle = 0;
  const bool known = init != nullptr && find != nullptr && get_name != nullptr && init(0) == 0 &&
                     find(&handle, index) == 0 &&
                     get_name(name.data(), static_cast<int>(name.size()) - 1, handle) == 0;
  return known ? name.data() : "";
}

}  // namespace

int count_devices(at::DeviceType type) {
  if (type == at::kCUDA) {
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
  const std::string product = device.is_cuda() ? cuda_product_name(device.index()) : "";
  return product.empty() ? device.str() : product;
}

DeviceStream::DeviceStream(at::Device device) {
  if (!device.is_cpu()) {
    stream_ = c10::impl::VirtualGuardImpl(device.type()).getNewStream(device);
  }
}

void DeviceStream::run(const std::function<void()>& work) const {
  const DeviceEvent earlier = DeviceEvent::record(device());
  const c10::OptionalStreamGuard guard(stream_);  // sets the device too
  earlier.wait();
  work();
  synchronize(device());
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
