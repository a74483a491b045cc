#include "millrace/runtime/profiler/measure_cluster.h"

#include <ATen/ops/empty.h>
#include <ATen/ops/ones.h>
#include <c10/core/DeviceGuard.h>

#include <algorithm>
#include <array>
#include <limits>
#include <memory>
#include <vector>

#include "millrace/base/clock.h"
#include "millrace/base/cores.h"
#include "millrace/base/environment.h"
#include "millrace/base/host_memory.h"
#include "millrace/base/median.h"
#include "millrace/base/text.h"
#include "millrace/comm/inproc/inproc.h"
#include "millrace/comm/world_collectives.h"
#include "millrace/model/device.h"
#include "millrace/runtime/profiler/device_links.h"
#include "millrace/runtime/profiler/internal/process_pair.h"
#include "millrace/runtime/profiler/rank_memory.h"
#include "millrace/runtime/stage/team.h"

namespace millrace {
namespace {

constexpr double kTimeoutS = 30;
constexpr double kTurnS = 24 * 3600;  // heartbeats end the wait for a process that is lost
constexpr int kRepeats = 5;

std::vector<int> first_ranks(int count) {
  std::vector<int> ranks(static_cast<std::size_t>(count));
  for (int i = 0; i < count; ++i) {
    ranks[static_cast<std::size_t>(i)] = i;
  }
  return ranks;
}

// Seconds of one hand-over of a small tensor between two threads, from medians of ping-pong rounds.
double measure_latency_s() {
  constexpr int kRounds = 400;
  InprocWorld world(2, kTimeoutS);
  std::vector<double> results;
  run_ranks(
      first_ranks(2), [&](const Error& cause) { world.abort(cause); },
      [&](int rank) {
        const std::unique_ptr<Communicator> comm = world.communicator(rank);
        at::Tensor ball = at::ones({1});
        for (int repeat = 0; repeat < kRepeats; ++repeat) {
          const double start_s = monotonic_s();
          for (int i = 0; i < kRounds; ++i) {
            const MessageTag tag{200, 0, i};
            if (rank == 0) {
              comm->send(1, tag, ball);
              ball = comm->receive(1, tag, nullptr, nullptr);
            } else {
              ball = comm->receive(0, tag, nullptr, nullptr);
              comm->send(0, tag, ball);
            }
          }
          if (rank == 0) {
            results.push_back((monotonic_s() - start_s) / (2 * kRounds));
          }
        }
      });
  return median(results);
}

// Bytes a second at which a thread reads and copies a tensor that another thread just wrote: what a
// hand-over without a copy still costs its receiver.
double measure_bandwidth() {
  constexpr int64_t kElements = 1 << 20;
  InprocWorld world(2, kTimeoutS);
  std::vector<double> results;
  run_ranks(
      first_ranks(2), [&](const Error& cause) { world.abort(cause); },
      [&](int rank) {
        const std::unique_ptr<Communicator> comm = world.communicator(rank);
        at::Tensor mine = at::empty({kElements});
        for (int repeat = 0; repeat < 2 * kRepeats; ++repeat) {
          const MessageTag tag{200, 0, repeat};
          if (rank == 0) {
            comm->send(1, tag, at::ones({kElements}));
            comm->receive(1, tag, nullptr, nullptr);
          } else {
            const at::Tensor theirs = comm->receive(0, tag, nullptr, nullptr);
            const double start_s = monotonic_s();
            mine.copy_(theirs);
            const double seconds = monotonic_s() - start_s;
            results.push_back(static_cast<double>(kElements) * 4 / seconds);
            comm->send(0, tag, at::Tensor());
          }
        }
      });
  return median(results);
}

// Seconds of an all-reduce of `elements` floats over `workers` ranks.
double measure_all_reduce_s(int workers, int64_t elements, int rounds, const std::string& device) {
  InprocWorld world(workers, kTimeoutS);
  std::vector<double> results;
  run_ranks(
      first_ranks(workers), [&](const Error& cause) { world.abort(cause); },
      [&](int rank) {
        const std::unique_ptr<Communicator> comm = world.communicator(rank);
        const std::unique_ptr<Group> group = comm->group(first_ranks(workers));
        const DeviceStream stream(compute_device(device, rank));
        stream.run([&] {
          at::Tensor tensor = at::ones({elements}, at::TensorOptions(stream.device()));
          for (int repeat = 0; repeat < kRepeats; ++repeat) {
            group->barrier();
            const double start_s = monotonic_s();
            for (int i = 0; i < rounds; ++i) {
              group->all_reduce_sum(tensor);
            }
            synchronize(stream.device());
            if (rank == 0) {
              results.push_back((monotonic_s() - start_s) / rounds);
            }
            tensor.fill_(1.0F);
          }
        });
      });
  return median(results);
}

int first_rank_of(const World& world, int process) {
  int rank = 0;
  while (world.process_of(rank) != process) {
    ++rank;
  }
  return rank;
}

// Collective. The slowest of process 0's links to `others`, as process 0 sees it.
NetworkLevel measure_links(World& world, const std::vector<int>& others,
                           const std::string& device) {
  NetworkLevel level;
  level.bandwidth_bytes_per_s = std::numeric_limits<double>::infinity();
  const std::unique_ptr<Communicator> comm = world.communicator(world.local_ranks().front());
  const at::Device own = compute_device(device, world.device_place(comm->rank()));
  const c10::DeviceGuard guard(own);
  for (const int process : others) {
    barrier(world, kTurnS);  // one pair at a time
    if (world.leads() || world.process() == process) {
      internal::ProcessPair pair(*comm, first_rank_of(world, world.leads() ? process : 0),
                                 world.leads(), own);
      pair.latency_s();  // connections and threads warm up
      const double latency_s = pair.latency_s();
      level.latency_s = std::max(level.latency_s, latency_s);
      const double bandwidth = pair.bandwidth(latency_s);
      level.bandwidth_bytes_per_s = std::min(level.bandwidth_bytes_per_s, bandwidth);
      const internal::ProcessPair::SendCost cost = pair.send_cost(bandwidth);
      level.send_s = std::max(level.send_s, cost.per_message_s);
      level.send_s_per_byte = std::max(level.send_s_per_byte, cost.per_byte_s);
    }
  }
  return level;
}

// The first process of each host but process 0's.
std::vector<int> first_of_other_hosts(const World& world) {
  std::vector<int> processes;
  for (int process = 1; process < world.num_processes(); ++process) {
    if (world.place_on_host(first_rank_of(world, process)) == 0) {
      processes.push_back(process);
    }
  }
  return processes;
}

// Whether each of the hosts has a block of consecutive ranks, all of one size.
bool hosts_are_alike(const World& world, int num_hosts) {
  const int ranks_per_host = world.num_ranks() / num_hosts;
  for (int rank = 0; rank < world.num_ranks(); ++rank) {
    if (world.place_on_host(rank) != rank % ranks_per_host) {
      return false;
    }
  }
  return ranks_per_host * num_hosts == world.num_ranks();
}

// Collective. `even`: all processes have the same number of ranks.
std::vector<NetworkLevel> measure_between(World& world, bool even, const std::string& device) {
  std::vector<int> remote = first_of_other_hosts(world);
  const int num_hosts = static_cast<int>(remote.size()) + 1;
  if (remote.size() > 3) {  // each costs process 0 time and a connection
    remote = {remote.front(), remote[remote.size() / 2], remote.back()};
  }
  if (even && num_hosts > 1 && num_hosts < world.num_processes() &&
      hosts_are_alike(world, num_hosts)) {
    NetworkLevel within_host = measure_links(world, {1}, device);
    within_host.size = world.num_processes() / num_hosts;
    NetworkLevel between_hosts = measure_links(world, remote, device);
    between_hosts.size = num_hosts;
    return {within_host, between_hosts};
  }
  NetworkLevel level = measure_links(world, remote.empty() ? std::vector<int>{1} : remote, device);
  level.size = even ? world.num_processes() : world.num_ranks();
  return {level};
}

}  // namespace

std::vector<NetworkLevel> measure_ring(World& world) {
  const int count = world.num_processes();
  const int own = world.process();
  const int previous = (own + count - 1) % count;
  const std::unique_ptr<Communicator> comm = world.communicator(world.local_ranks().front());
  const auto measure = [&](int other, bool serves) {
    return internal::ProcessPair(*comm, first_rank_of(world, other), serves, at::kCPU).probe();
  };
  // Even processes send first. Two processes have only one link.
  std::pair<double, double> found;
  for (const bool sends : {own % 2 == 0, own % 2 != 0}) {
    if (sends && (count > 2 || own == 0)) {
      found = measure((own + 1) % count, true);
    } else if (!sends && (count > 2 || own == 1)) {
      measure(previous, false);
    }
  }
  std::vector<NetworkLevel> links;
  for (const auto& [latency_s, bytes_per_s] : all_gather(world, found, kTurnS)) {
    NetworkLevel& link = links.emplace_back();
    link.latency_s = latency_s;
    link.bandwidth_bytes_per_s = bytes_per_s;
  }
  if (count == 2) {
    links.back() = links.front();
  }
  return links;
}

std::string machine_name() {
  return processor_name() + ", " + std::to_string(num_usable_cores()) + " cores";
}

double machine_memory_bytes() { return host_memory_bytes(); }

Cluster measure_cluster(int workers, const std::string& machine, const std::string& device) {
  Cluster cluster;
  cluster.measured_on = machine;
  cluster.set_memory(measure_rank_memory(nullptr, workers, "cpu"));
  NetworkLevel level;
  if (device != "cpu" && workers > 1) {
    // The first and the last rank's devices are usually the farthest apart.
    level = measure_device_link(compute_device(device, 0), compute_device(device, workers - 1));
  } else {
    level.latency_s = measure_latency_s();
    level.bandwidth_bytes_per_s = measure_bandwidth();
  }
  level.size = workers;
  if (workers > 1) {
    constexpr int64_t kSmall = 256;
    constexpr int64_t kLarge = 1 << 20;
    const double small_s =
        measure_all_reduce_s(workers, kSmall, device == "cpu" ? 200 : 10, device);
    const double large_s = measure_all_reduce_s(workers, kLarge, 4, device);
    const double moved = 2.0 * (workers - 1) / workers * 4.0 * static_cast<double>(kLarge - kSmall);
    level.all_reduce_latency_s = small_s;
    level.all_reduce_bandwidth_bytes_per_s = moved / std::max(large_s - small_s, 1e-9);
  }
  cluster.levels.push_back(level);
  return cluster;
}

Cluster measure_cluster(World& world, const std::string& machine, const std::string& device) {
  if (!world.spans_processes()) {
    return measure_cluster(world.num_ranks(), machine, device);
  }
  const int processes = world.num_processes();
  const int inside = world.num_ranks() / processes;
  const bool even = inside * processes == world.num_ranks();
  Cluster cluster;
  if (even && inside > 1) {
    // Threads count their devices from 0, so other processes would use those of process 0.
    cluster = measure_cluster(inside, machine, world.leads() ? device : "cpu");
  } else {
    cluster.measured_on = machine;
    if (even && processes > 2) {
      // Each process has a link, which it shares among all that it sends to the others.
      NetworkLevel alone;
      alone.bandwidth_bytes_per_s = std::numeric_limits<double>::infinity();
      cluster.levels.push_back(alone);
    }
  }
  cluster.set_memory(measure_rank_memory(&world, world.num_ranks(), "cpu"));
  for (const NetworkLevel& level : measure_between(world, even, device)) {
    cluster.levels.push_back(level);
  }
  const std::string text =
      broadcast(world, world.leads() ? to_json(to_value(cluster), -1) : "", kTurnS);
  return cluster_from(parse_json(text, "measured cluster"));
}

}  // namespace millrace
