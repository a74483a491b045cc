#include "millrace/comm/engines.h"

#include <fmt/format.h>

#include <utility>

#include "millrace/base/text.h"
#include "millrace/comm/joined/delayed_wire.h"
#ifdef MILLRACE_HAVE_C10D
#include "millrace/comm/c10d/gloo_wire.h"
#endif
#ifdef MILLRACE_HAVE_NCCL
#include "millrace/comm/c10d/nccl_reduction.h"
#endif
#ifdef MILLRACE_HAVE_MPI
#include "millrace/comm/mpi/mpi_wire.h"
#endif

namespace millrace {
namespace {

#ifdef MILLRACE_HAVE_NCCL
// Messages go by Gloo, so that only reductions need a GPU.
std::unique_ptr<Wire> join_nccl(const WorldPlace& place, const PortExchange& ports, int num_ranks,
                                double timeout_s) {
  if (num_ranks != place.num_processes) {
    throw Error(
        ErrorCode::kInvalidArgument,
        fmt::format("engine `nccl` takes a process for each rank, since reductions that share "
                    "a GPU may wait for each other for ever; found {} ranks in {} processes",
                    num_ranks, place.num_processes));
  }
  return join_gloo(place, ports, timeout_s, nccl_reductions(place.local_process));
}
#endif

std::unique_ptr<Wire> join_wire(const WorldPlace& place, [[maybe_unused]] const PortExchange& ports,
                                [[maybe_unused]] int num_ranks, [[maybe_unused]] double timeout_s) {
#ifdef MILLRACE_HAVE_C10D
  if (place.engine == "gloo") {
    return join_gloo(place, ports, timeout_s);
  }
#endif
#ifdef MILLRACE_HAVE_NCCL
  if (place.engine == "nccl") {
    return join_nccl(place, ports, num_ranks, timeout_s);
  }
#endif
#ifdef MILLRACE_HAVE_MPI
  if (place.engine == "mpi") {
    return join_mpi(place, timeout_s);
  }
#endif
  std::string remedy = "install libgloo-dev and build again";
  if (place.engine == "mpi") {
    remedy = "install libopenmpi-dev and build again";
  } else if (place.engine == "nccl") {
    remedy = "it needs a libtorch with CUDA and NCCL's nccl.h; use gloo or mpi";
  }
  const std::vector<std::string> built = built_engines();
  throw Error(ErrorCode::kUnsupported,
              fmt::format("this build has no engine `{}` (it has: {}); {}", place.engine,
                          built.empty() ? "none between processes" : join(built, ", "), remedy));
}

}  // namespace

std::vector<std::string> built_engines() {
  std::vector<std::string> engines;
#ifdef MILLRACE_HAVE_C10D
  engines.emplace_back("gloo");
#endif
#ifdef MILLRACE_HAVE_NCCL
  engines.emplace_back("nccl");
#endif
#ifdef MILLRACE_HAVE_MPI
  engines.emplace_back("mpi");
#endif
  return engines;
}

std::unique_ptr<JoinedWorld> join_world(const WorldPlace& place, const PortExchange& ports,
                                        JoinedOptions options, double link_delay_s) {
  std::unique_ptr<Wire> wire = join_wire(place, ports, options.num_ranks, options.timeout_s);
  if (link_delay_s > 0) {
    wire = delayed_wire(std::move(wire), link_delay_s);
  }
  return std::make_unique<JoinedWorld>(std::move(wire), std::move(options));
}

}  // namespace millrace
