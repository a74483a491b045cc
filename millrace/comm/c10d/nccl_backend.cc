#include "millrace/comm/c10d/nccl_backend.h"

#include <c10/core/DeviceGuard.h>
#include <c10/cuda/CUDAFunctions.h>
#include <c10/util/ScopeExit.h>
#include <c10/util/env.h>
#include <fmt/format.h>

#include <algorithm>
#include <memory>
#include <mutex>
#include <optional>
#include <string>
#include <torch/csrc/distributed/c10d/PrefixStore.hpp>
#include <torch/csrc/distributed/c10d/nccl2/ProcessGroupNCCL.hpp>

#include "millrace/base/cuda.h"
#include "millrace/base/error.h"
#include "millrace/comm/c10d/gloo_group.h"

namespace millrace {
namespace {

using NcclGroup = c10d::nccl2::ProcessGroupNCCL;

// Makes a group that survives an error. By default PyTorch ends the process, before it can tell the
// others why. The constructor reads the mode from a variable, which torchrun always sets and which
// must keep its value for the script's own groups.
c10::intrusive_ptr<NcclGroup> make_nccl_group(
    const c10::intrusive_ptr<c10d::Store>& store, const BackendPlace& place,
    const c10::intrusive_ptr<NcclGroup::Options>& options) {
  constexpr const char* kVariable = "TORCH_NCCL_ASYNC_ERROR_HANDLING";
  static std::mutex variable_mutex;
  const std::lock_guard lock(variable_mutex);
  const std::optional<std::string> before = c10::utils::get_env(kVariable);
  const auto restore = c10::make_scope_exit([&] {
    if (before) {
      c10::utils::set_env(kVariable, before->c_str());
    } else {
      c10::utils::unset_env(kVariable);
    }
  });
  c10::utils::set_env(kVariable, std::to_string(c10d::CleanUpOnly).c_str());
  return c10::make_intrusive<NcclGroup>(c10::make_intrusive<c10d::PrefixStore>(place.name, store),
                                        place.member, place.num_members, options);
}

std::shared_ptr<c10d::Backend> connect_nccl(const c10::intrusive_ptr<c10d::Store>& store,
                                            at::Device device, const BackendPlace& place) {
  const c10::DeviceGuard guard(device);
  auto options = NcclGroup::Options::create(/*is_high_priority_stream=*/true);
  options->timeout = to_milliseconds(std::max(place.timeout_s, place.connect_timeout_s));
  options->group_name = "millrace " + place.name;
  options->config.blocking = 0;  // so that the timeout covers calls that wait for a peer
  auto group = make_nccl_group(store, place, options);
  group->setBoundDeviceId(device);
  group->eagerConnectSingleDevice(device);
  group->setTimeout(to_milliseconds(place.timeout_s));
  return std::shared_ptr<c10d::Backend>(
      group.get(), [group](c10d::Backend* /*same*/) mutable { group.reset(); });
}

}  // namespace

MakeDeviceBackend nccl_backend(const c10::intrusive_ptr<c10d::Store>& store) {
  const int num_devices = static_cast<unsigned char>(c10::cuda::device_count());
  if (num_devices == 0) {
    throw Error(ErrorCode::kUnsupported, "backend `nccl` needs a GPU, but " + why_no_gpu());
  }
  at::globalContext().lazyInitDevice(at::kCUDA);
  return [store, num_devices](int place) {
    // With one visible GPU, a scheduler may have given each process its own.
    if (num_devices > 1 && place >= num_devices) {
      throw Error(ErrorCode::kInvalidArgument,
                  fmt::format("backend `nccl` needs one GPU per process, and this host has {} for "
                              "at least {} processes; start fewer, or use --backend gloo",
                              num_devices, place + 1));
    }
    const at::Device device(at::kCUDA, static_cast<at::DeviceIndex>(place % num_devices));
    return DeviceBackend{"nccl", device, [store, device](const BackendPlace& group) {
                           return connect_nccl(store, device, group);
                         }};
  };
}

extern "C" decltype(&nccl_backend) const millrace_nccl_backend = &nccl_backend;

}  // namespace millrace
