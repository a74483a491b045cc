#include "millrace/remote/hardware.h"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <cmath>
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

// Name, host and threads.
using DeviceRows = std::vector<std::tuple<std::string, std::string, int>>;

// Returns the speeds of all processes' devices. Processes that share cores would get unequal parts
// of them, so they take turns.
std::vector<double> measure_speeds(World& world, const std::vector<at::Device>& devices,
                                   int threads, bool is_fixed) {
  constexpr double kFixedFlopsPerS = 4e10;
  constexpr double kMeasuredS = 0.4;
  constexpr int kMostTurnsPerRound = 8;
  constexpr int kMostTurns = 16;
  const int turns = std::min(world.num_processes(), kMostTurnsPerRound);
  const auto measure = [&] {
    std::vector<double> own;
    for (int turn = 0; turn < turns; ++turn) {
      barrier(world, kPatienceS);
      for (std::size_t i = 0; world.process() % turns == turn && i < devices.size(); ++i) {
        own.push_back(is_fixed ? kFixedFlopsPerS
                               : measure_sustained_flops_per_s(devices[i], threads, kMeasuredS));
      }
    }
    std::vector<double> all;
    for (const std::vector<double>& speeds : all_gather(world, own, kPatienceS)) {
      all.insert(all.end(), speeds.begin(), speeds.end());
    }
    return all;
  };
  return settled_speeds(measure, kMostTurns / std::max(turns, 2));
}

Value ring_links(World& world, bool is_fixed) {
  const int processes = world.num_processes();
  Value links = Value::list();
  for (int from = 0; processes > 1 && from < processes; ++from) {
    if (processes == 2 && from == 1) {
      links.push(Value(links.array.front()));
      break;
    }
    const NetworkLevel level = is_fixed ? fixed_cluster(processes, processes, 0).levels.back()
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

std::vector<double> settled_speeds(const std::function<std::vector<double>()>& measure,
                                   int most_rounds) {
  constexpr double kNoise = 0.1;
  std::vector<double> best = measure();
  const auto equals_first = [&best](double speed) {
    return std::abs(speed / best.front() - 1) < kNoise;
  };
  for (int round = 1; round < most_rounds && !std::ranges::all_of(best, equals_first); ++round) {
    std::ranges::transform(best, measure(), best.begin(), std::ranges::max);
  }
  std::ranges::replace_if(best, equals_first, double{best.front()});
  return best;
}

Value measure_hardware(World& world, const std::vector<at::Device>& devices, int threads) {
  const std::vector<double> memory = measure_available_memory(world, devices);
  // The script decides, because a worker that ssh has started lacks its environment.
  const bool is_fixed = broadcast(world, uses_fixed_costs(), kPatienceS);
  const std::vector<double> speeds = measure_speeds(world, devices, threads, is_fixed);
  DeviceRows own;
  for (const at::Device device : devices) {
    own.emplace_back(device.str(), own_host_name(), threads);
  }
  const std::vector<DeviceRows> rows = all_gather(world, own, kPatienceS);
  Value described = Value::list();
  for (int process = 0; world.leads() && process < std::ssize(rows); ++process) {
    int index = 0;
    for (const auto& [name, host, its_threads] : rows[process]) {
      Value device;
      device.set("process", Value::of(process));
      device.set("index", Value::of(index++));
      device.set("name", Value::of(name));
      device.set("host", Value::of(host));
      device.set("threads", Value::of(its_threads));
      device.set("memory_bytes", Value::of(memory.at(described.array.size())));
      device.set("flops_per_s", Value::of(speeds.at(described.array.size())));
      described.push(device);
    }
  }
  Value hardware;
  hardware.set("devices", described);
  hardware.set("links", ring_links(world, is_fixed));
  return hardware;
}

}  // namespace millrace::remote
