#include "millrace/base/cuda.h"

#include <dlfcn.h>
#include <fmt/format.h>
#include <link.h>

#include <array>
#include <optional>

#include "millrace/base/blocked_signals.h"

namespace millrace {
namespace {

// Values of CUresult.
constexpr int kCudaNoDevice = 100;
constexpr int kCudaNotFound = 500;
// Values of CUdevice_attribute.
constexpr int kIntegrated = 18;
constexpr int kComputeMode = 20;
constexpr int kCapabilityMajor = 75;
constexpr int kCapabilityMinor = 76;

template <typename... Arguments>
int call_driver(void* library, const char* name, Arguments... arguments) {
  const auto function = reinterpret_cast<int (*)(Arguments...)>(::dlsym(library, name));
  return function == nullptr ? kCudaNotFound : function(arguments...);
}

// What the driver does not tell stays empty.
Gpu describe_gpu(void* library, int index) {
  Gpu gpu;
  int handle = 0;
  if (call_driver(library, "cuDeviceGet", &handle, index) != 0) {
    return gpu;
  }
  constexpr int kLongestName = 255;
  std::array<char, kLongestName + 1> name{};
  if (call_driver(library, "cuDeviceGetName", name.data(), kLongestName, handle) == 0) {
    gpu.name = name.data();
  }
  std::array<unsigned char, 16> uuid{};
  if (call_driver(library, "cuDeviceGetUuid_v2", uuid.data(), handle) == 0) {
    for (const unsigned byte : uuid) {
      gpu.uuid += fmt::format("{:02x}", byte);
    }
  }
  const auto attribute = [&](int which) -> std::optional<int> {
    int value = 0;
    const int status = call_driver(library, "cuDeviceGetAttribute", &value, which, handle);
    return status == 0 ? std::optional(value) : std::nullopt;
  };
  for (const int which : {kCapabilityMajor, kCapabilityMinor}) {
    if (const std::optional<int> part = attribute(which)) {
      gpu.capability.push_back(*part);
    }
  }
  gpu.is_integrated = attribute(kIntegrated).value_or(0) != 0;
  gpu.is_exclusive = attribute(kComputeMode).value_or(0) != 0;
  return gpu;
}

CudaDriver ask_cuda_driver() {
  const BlockedSignals blocked;
  CudaDriver driver;
  void* library = ::dlopen("libcuda.so.1", RTLD_NOW);
  if (library == nullptr) {
    driver.problem = "NVIDIA's driver is not installed";
    return driver;
  }
  if (int version = 0; call_driver(library, "cuDriverGetVersion", &version) == 0) {
    driver.version = fmt::format("{}.{}", version / 1000, version % 1000 / 10);
  }
  int count = 0;
  int status = call_driver(library, "cuInit", 0U);
  if (status == 0) {
    status = call_driver(library, "cuDeviceGetCount", &count);
  }
  for (int index = 0; index < count; ++index) {
    driver.gpus.push_back(describe_gpu(library, index));
  }
  if (count == 0) {
    driver.problem = status == 0 || status == kCudaNoDevice
                         ? "NVIDIA's driver finds none"
                         : fmt::format("NVIDIA's driver fails with error {}", status);
  }
  return driver;
}

// The path of `name` in the folder of a library that this process has loaded; else empty.
std::filesystem::path beside_library(const char* loaded, const char* name) {
  void* library = ::dlopen(loaded, RTLD_LAZY | RTLD_NOLOAD);
  link_map* entry = nullptr;
  if (library == nullptr || ::dlinfo(library, RTLD_DI_LINKMAP, static_cast<void*>(&entry)) != 0) {
    return {};
  }
  return std::filesystem::path(entry->l_name).replace_filename(name);
}

std::string open_torch_cuda() {
  const std::filesystem::path path = beside_library("libtorch_cpu.so", "libtorch_cuda.so");
  if (!std::filesystem::exists(path)) {
    return "this PyTorch was built without CUDA";
  }
  if (::dlopen(path.c_str(), RTLD_LAZY) == nullptr) {
    return fmt::format("PyTorch's CUDA libraries do not load ({})", ::dlerror());
  }
  return "";
}

}  // namespace

const CudaDriver& cuda_driver() {
  static const CudaDriver driver = ask_cuda_driver();
  return driver;
}

const std::string& load_torch_cuda() {
  static const std::string problem = open_torch_cuda();
  return problem;
}

void load_torch_for(const std::string& device) {
  if (device.starts_with("cuda")) {
    load_torch_cuda();
  }
}

std::string why_no_gpu() {
  if (const std::string& problem = load_torch_cuda(); !problem.empty()) {
    return problem + "; use `cpu`, or install a CUDA build of PyTorch";
  }
  const CudaDriver& driver = cuda_driver();
  if (driver.gpus.empty()) {
    return fmt::format(
        "no GPU is visible ({}); use `cpu`, or check nvidia-smi and CUDA_VISIBLE_DEVICES",
        driver.problem);
  }
  return fmt::format(
      "PyTorch cannot use the GPU, whose driver supports CUDA {}; use `cpu`, or update the driver",
      driver.version);
}

std::filesystem::path nccl_module() {
  return beside_library("libmillrace_core.so", "libmillrace_nccl.so");
}

}  // namespace millrace
