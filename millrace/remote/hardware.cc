#include "millrace/remote/hardware.h"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <set>
#include <string>
#include <tuple>
#include <utility>

#include "millrace/base/cores.h"
#include "millrace/base/host_name.h"
#include "millrace/comm/world_collectives.h"
#include "millrace/model/device.h"
#include "millrace/profiler/fixed_costs.h"
#include "millrace/profiler/measure_cluster.h"
#include "millrace/profiler/measure_peak.h"
#include "millrace/profiler/rank_memory.h"
#include "millrace/train/coordination.h"
#include "millrace/train/prepare/placement.h"

namespace millrace::remote {
namespace {

// Name, host, threads and FLOPs per second.
using DeviceRows = std::vector<std::tuple<std::string, std::string, int, double>>;

double device_flops_per_s(at::Device device, int threads) {
  constexpr double kFixedFlopsPerS = 4e10;
  constexpr double kMeasuredS = 0.4;
  return uses_fixed_costs() ? kFixedFlopsPerS
                            : measure_sustained_flops_per_s(device, threads, kMeasuredS);
}

bool have_equal_speeds(const std::vector<DeviceRows>& rows) {
  constexpr double kLeastRatio = 0.9;
  std::vector<double> speeds;
  for (const DeviceRows& devices : rows) {
    for (const auto& [name, host, threads, flops_per_s] : devices) {
      speeds.push_back(flops_per_s);
    }
  }
  return std::ranges::min(speeds) > kLeastRatio * std::ranges::max(speeds);
}

// Processes that share cores would get unequal parts of them, so they take turns. A short
// disturbance must not decide the placement: while the speeds differ, they are measured again for
// some seconds, and each device keeps its best.
std::vector<DeviceRows> measure_speeds(World& world, const std::vector<at::Device>& devices,
                                       int threads) {
  constexpr int kMostTurnsPerRound = 8;
  constexpr int kMostTurns = 16;
  const int turns = std::min(world.num_processes(), kMostTurnsPerRound);
  DeviceRows own;
  for (const at::Device device : devices) {
    own.emplace_back(device.str(), own_host_name(), threads, 0.0);
  }
  for (int round = 1;; ++round) {
    for (int turn = 0; turn < turns; ++turn) {
      barrier(world, kPatienceS);
      for (std::size_t i = 0; world.process() % turns == turn && i < devices.size(); ++i) {
        double& best = std::get<double>(own[i]);
        best = std::max(best, device_flops_per_s(devices[i], threads));
      }
    }
    std::vector<DeviceRows> rows = all_gather(world, own, kPatienceS);
    if (have_equal_speeds(rows) || (round + 1) * std::max(turns, 2) > kMostTurns) {
      return rows;
    }
  }
}

Value ring_links(World& world) {
  const int processes = world.num_processes();
  Value links = Value::list();
  for (int from = 0; processes > 1 && from < processes; ++from) {
    if (processes == 2 && from == 1) {
      links.push(Value(links.array.front()));
      break;
    }
    const NetworkLevel level = uses_fixed_costs()
                                   ? fixed_cluster(processes, processes, 0).levels.back()
                                   : measure_link(world, from, (from + 1) % processes);
    Value link;
    link.set("bandwidth_bytes_per_s", Value::of(level.bandwidth_bytes_per_s));
    link.set("latency_s", Value::of(level.latency_s));
    links.push(link);
  }
  return links;
}

}  // namespace

DeviceChoice read_devices(std::vector<std::string> names, int most) {
  if (names.empty()) {
    names.emplace_back(count_devices(at::kCUDA) > 0 ? "cuda" : "cpu");
  }
  const at::Device first = compute_device(names.front(), 0);
  DeviceChoice choice;
  choice.is_divided = names.size() == 1 && !first.is_cpu() && !at::Device(names[0]).has_index();
  if (choice.is_divided) {
    for (int index = 0; index < std::min(count_devices(first.type()), most); ++index) {
      choice.devices.push_back(compute_device(names.front(), index));
    }
    return choice;
  }
  for (const std::string& name : names) {
    const at::Device device = compute_device(name, 0);
    if (device.type() != first.type() || std::ranges::count(choice.devices, device) > 0 ||
        std::ssize(names) > (first.is_cpu() ? 1 : most)) {
      throw Error(ErrorCode::kUnsupported,
                  fmt::format("a process takes either the CPU or up to {} different GPUs, found {}",
                              most, fmt::join(names, ", ")));
    }
    choice.devices.push_back(device);
  }
  return choice;
}

std::vector<at::Device> devices_of_process(World& world, const DeviceChoice& choice) {
  std::pair own(choice.is_divided, std::vector<std::string>());
  for (const at::Device device : choice.devices) {
    own.second.push_back(device_identity(device));
  }
  const auto all = all_gather(world, own, kPatienceS);
  if (!choice.is_divided) {
    return choice.devices;
  }
  std::set<std::string> named;
  for (const auto& [is_divided, identities] : all) {
    named.insert(identities.begin(), is_divided ? identities.begin() : identities.end());
  }
  std::vector<at::Device> left = choice.devices;
  std::erase_if(left, [&named](at::Device each) { return named.contains(device_identity(each)); });
  left = left.empty() ? choice.devices : left;
  const int64_t shares = std::ranges::count(all, own);
  const int64_t share = std::count(all.begin(), all.begin() + world.process(), own);
  const int64_t begin = share * std::ssize(left) / shares;
  const int64_t end = std::max(begin + 1, (share + 1) * std::ssize(left) / shares);
  return {left.begin() + begin, left.begin() + end};
}

int threads_of_process(World& world) {
  return internal::share_of_cores(all_gather(world, usable_cores_id(), kPatienceS));
}

Value measure_hardware(World& world, const std::vector<at::Device>& devices, int threads) {
  const std::vector<double> memory = measure_available_memory(world, devices);
  const std::vector<DeviceRows> rows = measure_speeds(world, devices, threads);
  Value described = Value::list();
  for (int process = 0; world.leads() && process < std::ssize(rows); ++process) {
    int index = 0;
    for (const auto& [name, host, its_threads, flops_per_s] : rows[process]) {
      Value device;
      device.set("process", Value::of(process));
      device.set("index", Value::of(index++));
      device.set("name", Value::of(name));
      device.set("host", Value::of(host));
      device.set("threads", Value::of(its_threads));
      device.set("memory_bytes", Value::of(memory.at(described.array.size())));
      device.set("flops_per_s", Value::of(flops_per_s));
      described.push(device);
    }
  }
  Value hardware;
  hardware.set("devices", described);
  hardware.set("links", ring_links(world));
  return hardware;
}

}  // namespace millrace::remote
