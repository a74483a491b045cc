#include "millrace/comm/engines.h"

#include <dlfcn.h>
#include <fmt/format.h>

#include <algorithm>
#include <filesystem>
#include <utility>

#include "millrace/base/cuda.h"
#include "millrace/comm/c10d/gloo_wire.h"
#include "millrace/comm/c10d/nccl_backend.h"
#include "millrace/comm/joined/delayed_wire.h"
#include "millrace/comm/mpi/mpi_wire.h"
#include "millrace/comm/nccl_vote.h"
#include "millrace/model/device/streams.h"

namespace millrace {
namespace {

// Null unless the engine has one. Gloo then carries host tensors and the backend's headers.
MakeDeviceBackend device_backend_of(const WorldPlace& place,
                                    const std::shared_ptr<ControlPlane>& control,
                                    const JoinedOptions& options) {
  const double connect_timeout_s = std::max(options.timeout_s, options.join_timeout_s);
  if (place.engine != "nccl" &&
      !agree_on_nccl(place, control, options.num_ranks, options.timeout_s)) {
    return nullptr;
  }
  if (options.num_ranks != place.num_processes) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("backend `nccl` needs one process per rank, because all-reduces that "
                            "share a GPU can deadlock; found {} ranks in {} processes",
                            options.num_ranks, place.num_processes));
  }
  if (!all_gpus_copy_directly(control, connect_timeout_s)) {
    return nullptr;
  }
  void* module = ::dlopen(nccl_module().c_str(), RTLD_NOW);
  const void* entry = module == nullptr ? nullptr : ::dlsym(module, "millrace_nccl_backend");
  if (entry == nullptr) {
    throw Error(ErrorCode::kUnsupported,
                fmt::format("backend `nccl` cannot be loaded ({}); use gloo, or reinstall Millrace "
                            "for this PyTorch",
                            ::dlerror()));
  }
  return (*static_cast<decltype(&millrace_nccl_backend)>(entry))(
      group_store(control, control->generation().number, "nccl", connect_timeout_s));
}

// Beside this library, if Millrace was built with MPI.
std::filesystem::path mpi_module() {
  Dl_info library = {};
  ::dladdr(reinterpret_cast<void*>(&mpi_module), &library);
  return std::filesystem::path(library.dli_fname).replace_filename("libmillrace_mpi.so");
}

std::unique_ptr<Wire> load_and_join_mpi(const WorldPlace& place, double timeout_s) {
  // Open MPI's plugins need its symbols to be global.
  void* module = ::dlopen(mpi_module().c_str(), RTLD_NOW | RTLD_GLOBAL);
  const void* entry = module == nullptr ? nullptr : ::dlsym(module, "millrace_join_mpi");
  if (entry == nullptr) {
    throw Error(
        ErrorCode::kUnsupported,
        fmt::format("backend `mpi` cannot be loaded ({}); install Open MPI (libopenmpi-dev), "
                    "and rebuild Millrace if it was built without it",
                    ::dlerror()));
  }
  return (*static_cast<decltype(&millrace_join_mpi)>(entry))(place, timeout_s);
}

}  // namespace

std::vector<std::string> built_engines() {
  std::vector<std::string> engines = {"gloo"};
  if (std::filesystem::exists(nccl_module())) {
    engines.emplace_back("nccl");
  }
  if (std::filesystem::exists(mpi_module())) {
    engines.emplace_back("mpi");
  }
  return engines;
}

std::shared_ptr<ControlPlane> meet_processes(WorldPlace place, RendezvousOptions options,
                                             double timeout_s) {
  if (place.engine == "mpi") {
    return nullptr;
  }
  if (std::ranges::count(built_engines(), place.engine) == 0) {
    throw Error(ErrorCode::kUnsupported,
                fmt::format("this build has no backend `{}`; use gloo or mpi, or for nccl build "
                            "with a CUDA build of PyTorch and -DMILLRACE_CUDA=ON",
                            place.engine));
  }
  if (place.engine == "nccl" && !load_torch_cuda().empty()) {
    throw Error(ErrorCode::kUnsupported, "backend `nccl` needs a GPU, but " + why_no_gpu());
  }
  return std::make_shared<ControlPlane>(
      launcher_rendezvous(std::move(place), std::move(options), timeout_s), timeout_s);
}

Rendezvous launcher_rendezvous(WorldPlace place, RendezvousOptions options, double timeout_s) {
  if (place.started_by == "torchrun") {
    // Without the count of restarts at its end, which each host's agent keeps for itself.
    place.job_id = place.job_id.substr(0, place.job_id.rfind('.'));
  }
  if (place.store_served) {
    use_launcher_store(place, timeout_s, options);
    place.store_port = 0;
  }
  return rendezvous(place, options, timeout_s);
}

std::unique_ptr<JoinedWorld> join_world(const WorldPlace& place,
                                        const std::shared_ptr<ControlPlane>& control,
                                        JoinedOptions options, double link_delay_s) {
  options.join_timeout_s =
      std::max(place.join_timeout_s, options.follows_progress ? kDeviceTimeoutS : 0);
  options.device_backend = device_backend_of(place, control, options);
  options.awaits_silent_process = [weak = std::weak_ptr(control)] {
    const std::shared_ptr<ControlPlane> alive = weak.lock();
    return alive != nullptr && alive->awaits_silent_member();
  };
  if (place.local_process > 0 || !place.started_by.empty()) {  // by hand, 0 may mean "not set"
    options.local_process = place.local_process;
  }
  std::unique_ptr<Wire> wire = place.engine == "mpi" ? load_and_join_mpi(place, options.timeout_s)
                                                     : join_gloo(control, options.timeout_s,
                                                                 options.device_backend != nullptr);
  if (link_delay_s > 0) {
    wire = delayed_wire(std::move(wire), link_delay_s);
  }
  auto world = std::make_unique<JoinedWorld>(std::move(wire), std::move(options));
  world->connect_devices();
  return world;
}

}  // namespace millrace
