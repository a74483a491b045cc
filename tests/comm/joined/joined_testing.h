// Worlds of several processes, all in this one: their wires are real Gloo connections over
// loopback.
#pragma once

#include <atomic>
#include <functional>
#include <memory>
#include <string>
#include <thread>
#include <utility>
#include <vector>

#include "millrace/comm/c10d/gloo_wire.h"
#include "millrace/comm/joined/delayed_wire.h"
#include "millrace/comm/joined/joined.h"
#include "tests/comm/transport/threads.h"

namespace millrace {

using Worlds = std::vector<std::unique_ptr<JoinedWorld>>;

inline WorldPlace loopback_place(int process, int num_processes) {
  WorldPlace place;
  place.process = process;
  place.num_processes = num_processes;
  place.engine = "gloo";
  place.store_host = "127.0.0.1";
  place.job_id = "a test";
  return place;
}

inline RendezvousOptions shared_port(std::atomic<int>& port) {
  return {[&port](int found) { port = found; }, [&port] { return port.load(); }};
}

// What `make(process)` returns, called on a thread for each process.
template <typename Make>
auto made_by_all(int num_processes, const Make& make) {
  std::vector<decltype(make(0))> made(static_cast<std::size_t>(num_processes));
  const std::string failed = thrown(run_ranks(num_processes, [&](int process) {
    made[static_cast<std::size_t>(process)] = make(process);
  }));
  if (!failed.empty()) {
    throw Error(ErrorCode::kInternal, failed);
  }
  return made;
}

inline std::vector<std::shared_ptr<ControlPlane>> control_planes(int num_processes) {
  std::atomic<int> port{0};
  return made_by_all(num_processes, [&](int process) {
    return std::make_shared<ControlPlane>(
        rendezvous(loopback_place(process, num_processes), shared_port(port), 30), 30);
  });
}

inline std::vector<std::unique_ptr<Wire>> gloo_wires(int num_processes) {
  const auto controls = control_planes(num_processes);
  return made_by_all(num_processes, [&](int process) {
    return join_gloo(controls[static_cast<std::size_t>(process)], 30);
  });
}

// With a delay > 0: as if the processes were further away.
inline Worlds joined_worlds(int num_ranks, int num_processes, double timeout_s,
                            const ChooseCollective& choose = {}, double link_delay_s = 0) {
  Worlds worlds;
  for (std::unique_ptr<Wire>& wire : gloo_wires(num_processes)) {
    if (link_delay_s > 0) {
      wire = delayed_wire(std::move(wire), link_delay_s);
    }
    JoinedOptions options;
    options.num_ranks = num_ranks;
    options.timeout_s = timeout_s;
    options.choose = choose;
    worlds.push_back(std::make_unique<JoinedWorld>(std::move(wire), options));
  }
  return worlds;
}

// All collectives then run on the wire's c10d backend.
inline void use_backend(JoinedWorld& world) {
  world.reduce_by(
      [](const auto&, int64_t, int64_t) {
        return ChosenCollective{"native", {}};
      },
      nullptr, Sums::kBackend);
}

inline Worlds backend_worlds(int num_processes, double timeout_s) {
  Worlds worlds = joined_worlds(num_processes, num_processes, timeout_s);
  for (const auto& world : worlds) {
    use_backend(*world);
  }
  return worlds;
}

// Host tensors take the path of device tensors.
inline Worlds worlds_with_gloo_for_nccl(int num_processes) {
  std::vector<std::unique_ptr<Wire>> wires = gloo_wires(num_processes);
  return made_by_all(num_processes, [&](int process) {
    std::unique_ptr<Wire>& wire = wires[static_cast<std::size_t>(process)];
    JoinedOptions options;
    options.num_ranks = num_processes;
    options.device_backend = [connect = wire->backend()](int /*place*/) {
      return DeviceBackend{"gloo", at::Device(at::kCPU), connect};
    };
    auto world = std::make_unique<JoinedWorld>(std::move(wire), options);
    world->connect_devices();
    world->reduce_by({}, nullptr, Sums::kBackend);
    return world;
  });
}

// All at once, as processes do at the end of a run.
inline void close_all(Worlds& worlds, double timeout_s = 30) {
  run_ranks(static_cast<int>(worlds.size()),
            [&](int process) { worlds[static_cast<std::size_t>(process)]->close(timeout_s); });
}

// `body(rank, communicator)` on a thread for each rank of all processes; one that throws aborts its
// world, as a team does.
inline std::vector<std::optional<Error>> on_all_ranks(
    Worlds& worlds, const std::function<void(int, Communicator&)>& body) {
  const int num_ranks = worlds.front()->num_ranks();
  return run_ranks(num_ranks, [&](int rank) {
    JoinedWorld& world = *worlds[static_cast<std::size_t>(worlds.front()->process_of(rank))];
    const std::unique_ptr<Communicator> communicator = world.communicator(rank);
    try {
      body(rank, *communicator);
    } catch (const Error& error) {
      world.abort(error);
      throw;
    }
  });
}

}  // namespace millrace
