#include "millrace/comm/engines.h"

#include <dlfcn.h>
#include <fmt/format.h>

#include <algorithm>
#include <filesystem>
#include <utility>

#include "millrace/comm/c10d/gloo_wire.h"
#include "millrace/comm/joined/delayed_wire.h"
#include "millrace/comm/mpi/mpi_wire.h"
#ifdef MILLRACE_HAVE_NCCL
#include "millrace/comm/c10d/nccl_reduction.h"
#endif

namespace millrace {
namespace {

#ifdef MILLRACE_HAVE_NCCL
// Messages go by Gloo, so that only reductions need a GPU.
std::unique_ptr<Wire> join_nccl(const WorldPlace& place,
                                const std::shared_ptr<ControlPlane>& control, int num_ranks,
                                double timeout_s) {
  if (num_ranks != place.num_processes) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("backend `nccl` needs one process per rank, because all-reduces that "
                            "share a GPU can deadlock; found {} ranks in {} processes",
                            num_ranks, place.num_processes));
  }
  return join_gloo(control, timeout_s, nccl_reductions(place.local_process));
}
#endif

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

std::unique_ptr<Wire> join_wire(const WorldPlace& place,
                                const std::shared_ptr<ControlPlane>& control,
                                [[maybe_unused]] int num_ranks, double timeout_s) {
  if (place.engine == "mpi") {
    return load_and_join_mpi(place, timeout_s);
  }
#ifdef MILLRACE_HAVE_NCCL
  if (place.engine == "nccl") {
    return join_nccl(place, control, num_ranks, timeout_s);
  }
#endif
  return join_gloo(control, timeout_s);
}

}  // namespace

std::vector<std::string> built_engines() {
  std::vector<std::string> engines = {"gloo"};
#ifdef MILLRACE_HAVE_NCCL
  engines.emplace_back("nccl");
#endif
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
                            "with -DMILLRACE_CUDA=ON",
                            place.engine));
  }
  if (place.started_by == "torchrun") {
    // Without the count of restarts at its end, which each host's agent keeps for itself.
    place.job_id = place.job_id.substr(0, place.job_id.rfind('.'));
  }
  if (place.store_served) {
    use_launcher_store(place, timeout_s, options);
    place.store_port = 0;
  }
  return std::make_shared<ControlPlane>(rendezvous(place, options, timeout_s), timeout_s);
}

std::unique_ptr<JoinedWorld> join_world(const WorldPlace& place,
                                        const std::shared_ptr<ControlPlane>& control,
                                        JoinedOptions options, double link_delay_s) {
  std::unique_ptr<Wire> wire = join_wire(place, control, options.num_ranks, options.timeout_s);
  if (link_delay_s > 0) {
    wire = delayed_wire(std::move(wire), link_delay_s);
  }
  return std::make_unique<JoinedWorld>(std::move(wire), std::move(options));
}

}  // namespace millrace
