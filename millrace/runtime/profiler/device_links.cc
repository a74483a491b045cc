#include "millrace/runtime/profiler/device_links.h"

#include <memory>

#include "millrace/comm/inproc/inproc.h"
#include "millrace/model/device.h"
#include "millrace/runtime/profiler/internal/process_pair.h"
#include "millrace/runtime/stage/team.h"

namespace millrace {

NetworkLevel measure_device_link(at::Device from, at::Device to) {
  InprocWorld world(2, kDeviceTimeoutS);
  NetworkLevel level;
  run_ranks(
      {0, 1}, [&](const Error& cause) { world.abort(cause); },
      [&](int rank) {
        const std::unique_ptr<Communicator> comm = world.communicator(rank);
        const DeviceStream stream(rank == 0 ? from : to);
        stream.run([&] {
          internal::ProcessPair pair(*comm, 1 - rank, rank == 0, stream.device());
          const double latency_s = pair.latency_s();
          const double bandwidth = pair.bandwidth(latency_s);
          if (rank == 0) {
            level.latency_s = latency_s;
            level.bandwidth_bytes_per_s = bandwidth;
          }
        });
      });
  release_cached_memory(from);  // of all devices
  return level;
}

}  // namespace millrace
