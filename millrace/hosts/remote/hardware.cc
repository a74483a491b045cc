#include "millrace/hosts/remote/hardware.h"

#include <ATen/ops/full.h>
#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <chrono>
#include <cmath>
#include <map>
#include <memory>
#include <optional>
#include <ranges>
#include <set>
#include <string>
#include <thread>
#include <tuple>
#include <utility>

#include "millrace/base/cores.h"
#include "millrace/base/cuda.h"
#include "millrace/base/free_memory.h"
#include "millrace/base/host_name.h"
#include "millrace/base/median.h"
#include "millrace/base/process_memory.h"
#include "millrace/base/text.h"
#include "millrace/base/value_list.h"
#include "millrace/comm/world_collectives.h"
#include "millrace/core/timeout.h"
#include "millrace/core/world_place.h"
#include "millrace/model/device.h"
#include "millrace/model/float32_mode.h"
#include "millrace/model/layer.h"
#include "millrace/model/ops/cpu/product_choice.h"
#include "millrace/runtime/profiler/device_links.h"
#include "millrace/runtime/profiler/fixed_costs.h"
#include "millrace/runtime/profiler/measure_cluster.h"
#include "millrace/runtime/profiler/measure_peak.h"
#include "millrace/runtime/profiler/rank_memory.h"
#include "millrace/runtime/train/coordination.h"
#include "millrace/runtime/train/prepare/core_sharing.h"

namespace millrace::remote {
namespace {

constexpr uint8_t kGreetingMessage = 107;  // below the kinds of comm/joined
constexpr double kFloatSeconds = 0.4;      // of measuring a device in float32
constexpr int kMostTurnsPerRound = 8;

using GpuLinks = std::vector<std::pair<double, double>>;  // bandwidths and latencies
// Name, host, threads, compute capability, and the links to the process's earlier devices.
using DeviceRows =
    std::vector<std::tuple<std::string, std::string, int, std::vector<int>, GpuLinks>>;

std::vector<int> capability_of(at::Device device) {
  const bool is_known = device.is_cuda() && device.index() < std::ssize(cuda_driver().gpus);
  return is_known ? cuda_driver().gpus[device.index()].capability : std::vector<int>();
}

// Returns the error of one small kernel, or an empty string.
std::string why_gpu_fails(at::Device gpu) {
  try {
    DeviceStream(gpu).run([gpu] { at::full({1}, 1.0F, at::TensorOptions(gpu)); });
    return "";
  } catch (const c10::Error& error) {
    return fmt::format("this PyTorch cannot run a kernel on it ({})",
                       error.msg().substr(0, error.msg().find('\n')));
  }
}

// A GPU that is somewhat slower in float32 may still win in 16 bits.
std::string why_gpu_is_worse(at::Device gpu, int threads, bool is_fixed) {
  constexpr double kDisplayCardBytes = 3e9;
  constexpr double kMemoryFactor = 4;
  constexpr double kSpeedFactor = 3;
  constexpr double kMeasuredS = 0.1;
  const double host_bytes = free_memory_bytes();
  if (const std::optional<double> bytes = free_device_bytes(gpu);
      bytes && *bytes < std::min(kDisplayCardBytes, host_bytes / kMemoryFactor)) {
    return fmt::format("it has {} free, and its host {}", format_bytes(*bytes),
                       format_bytes(host_bytes));
  }
  if (is_fixed) {
    return "";
  }
  const double factor = measure_sustained_flops_per_s(at::kCPU, threads, kMeasuredS) /
                        measure_sustained_flops_per_s(gpu, threads, kMeasuredS);
  return factor > kSpeedFactor ? fmt::format("its host's CPU is {:.0f}x as fast", factor) : "";
}

std::string gpu_title(at::Device gpu) {
  const std::string name = device_name(gpu);
  return name == gpu.str() ? name : fmt::format("{} ({})", gpu.str(), name);
}

// CPUs are measured in float32, in which they compute unless they have instructions for 16 bits.
// The same holds for a GPU that lacks the dtype.
double speed_in(at::ScalarType dtype, at::Device device, int threads) {
  const double seconds = dtype == at::kFloat ? kFloatSeconds : 0.1;
  if (!device.is_cpu() && dtype != at::kFloat) {
    try {
      return measure_sustained_flops_per_s(device, threads, seconds, dtype);
    } catch (const std::exception&) {  // NOLINT(bugprone-empty-catch): it falls back to float32
    }
  }
  return measure_sustained_flops_per_s(device, threads, seconds);
}

bool is_equal_speed(double one, double other) {
  constexpr double kNoise = 0.1;
  return std::abs(one / other - 1) < kNoise;
}

int num_turns(const World& world) { return std::min(world.num_processes(), kMostTurnsPerRound); }

int most_rounds(const World& world) {
  constexpr int kMostTurns = 16;
  return kMostTurns / std::max(num_turns(world), 2);
}

std::vector<double> gathered(World& world, const std::vector<double>& own) {
  std::vector<double> all;
  for (const std::vector<double>& speeds : all_gather(world, own, kPatienceS)) {
    all.insert(all.end(), speeds.begin(), speeds.end());
  }
  return all;
}

// Returns the speeds of all processes' devices. Processes that share cores would get unequal parts
// of them, so they take turns.
std::vector<double> measure_in_turns(World& world, const std::vector<at::Device>& devices,
                                     int threads, at::ScalarType dtype) {
  const int turns = num_turns(world);
  std::vector<double> own;
  for (int turn = 0; turn < turns; ++turn) {
    barrier(world, kPatienceS);
    for (std::size_t i = 0; world.process() % turns == turn && i < devices.size(); ++i) {
      own.push_back(speed_in(dtype, devices[i], threads));
    }
  }
  return gathered(world, own);
}

void follow_float32_mode(World& world) {
  Float32Mode mode = float32_mode();
  const std::vector<int> of_script =
      broadcast(world, std::vector<int>(mode.begin(), mode.end()), kPatienceS);
  if (!std::ranges::equal(mode, of_script)) {
    std::ranges::copy(of_script, mode.begin());
    set_float32_mode(mode);
  }
}

// Returns the links of each device to those before it. Links that differ only by noise become
// equal, so that placements are the same from run to run.
std::vector<GpuLinks> measure_gpu_links(const std::vector<at::Device>& devices) {
  std::vector<GpuLinks> links(devices.size());
  if (devices.size() < 2) {
    return links;
  }
  std::vector<double> latencies_s;
  const auto measure = [&] {
    std::vector<double> bandwidths;
    for (std::size_t to = 1; to < devices.size(); ++to) {
      for (std::size_t from = 0; from < to; ++from) {
        const NetworkLevel level = measure_device_link(devices[from], devices[to]);
        bandwidths.push_back(level.bandwidth_bytes_per_s);
        latencies_s.push_back(level.latency_s);
      }
    }
    return bandwidths;
  };
  std::size_t to = 1;
  for (const double bandwidth : settled_speeds(measure, 1)) {
    to += links[to].size() == to ? 1 : 0;
    links[to].emplace_back(bandwidth, median(latencies_s));
  }
  return links;
}

DeviceRows describe_devices(const std::vector<at::Device>& devices, int threads, bool is_fixed) {
  const std::vector<GpuLinks> links =
      is_fixed ? std::vector<GpuLinks>(devices.size()) : measure_gpu_links(devices);
  DeviceRows rows;
  for (const at::Device device : devices) {
    rows.emplace_back(device.str(), own_host_name(), threads, capability_of(device),
                      links[rows.size()]);
  }
  return rows;
}

Value link_value(double bandwidth_bytes_per_s, double latency_s) {
  Value link;
  link.set("bandwidth_bytes_per_s", Value::of(bandwidth_bytes_per_s));
  link.set("latency_s", Value::of(latency_s));
  return link;
}

Value link_values(const GpuLinks& links) {
  Value list = Value::list();
  for (const auto& [bandwidth, latency_s] : links) {
    list.push(link_value(bandwidth, latency_s));
  }
  return list;
}

Value ring_links(World& world, bool is_fixed) {
  const int processes = world.num_processes();
  if (processes == 1) {
    return Value::list();
  }
  const std::vector<NetworkLevel> links =
      is_fixed ? std::vector(processes, fixed_cluster(processes, processes, 0).levels.back())
               : measure_ring(world);
  return value_list(links, [](const NetworkLevel& link) {
    return link_value(link.bandwidth_bytes_per_s, link.latency_s);
  });
}

}  // namespace

DeviceChoice read_devices(std::vector<std::string> names, int most) {
  DeviceChoice choice{.is_automatic = names.empty()};
  if (names.empty()) {
    names.emplace_back(count_devices(at::kCUDA) > 0 ? "cuda" : "cpu");
  }
  const at::Device first = compute_device(names.front(), 0);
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

UsableDevices usable_devices(const std::vector<at::Device>& devices, int threads, bool may_use_cpu,
                             bool is_fixed) {
  UsableDevices good;
  UsableDevices working;
  for (const at::Device device : devices) {
    const std::string failure = device.is_cpu() ? "" : why_gpu_fails(device);
    const std::string flaw =
        device.is_cpu() || !failure.empty() ? failure : why_gpu_is_worse(device, threads, is_fixed);
    for (const auto& [list, reason] : {std::pair(&good, flaw), std::pair(&working, failure)}) {
      if (reason.empty()) {
        list->devices.push_back(device);
      } else {
        list->notes.push_back(fmt::format("{} is not used: {}", gpu_title(device), reason));
      }
    }
  }
  if (good.devices.empty() && may_use_cpu) {
    good.devices.emplace_back(at::kCPU);
  }
  if (good.devices.empty() && working.devices.empty()) {
    throw Error(ErrorCode::kUnsupported, join(working.notes, "; "));
  }
  return good.devices.empty() ? working : good;
}

UsableDevices choose_devices(World& world, const DeviceChoice& choice, int threads) {
  // The script decides, because a worker that ssh has started lacks its environment.
  const bool is_fixed = broadcast(world, uses_fixed_costs(), kPatienceS);
  const std::vector<at::Device> share = devices_of_process(world, choice);
  if (choice.is_divided) {
    return usable_devices(share, threads, choice.is_automatic, is_fixed);
  }
  for (const at::Device device : share) {
    if (const std::string failure = device.is_cpu() ? "" : why_gpu_fails(device);
        !failure.empty()) {
      throw Error(ErrorCode::kUnsupported, fmt::format("{}: {}", gpu_title(device), failure));
    }
  }
  return {share};
}

void connect_to_newcomers(World& world, int first) {
  const int own = world.process();
  const std::unique_ptr<Communicator> comm = world.communicator(world.local_ranks().front());
  const MessageTag tag{kGreetingMessage};
  std::vector<int> ranks;
  for (int other = 0; other < world.num_processes(); ++other) {
    if (other != own && std::max(other, own) >= first) {
      ranks.push_back(ranks_of_process(world.num_ranks(), world.num_processes(), other).front());
      comm->send(ranks.back(), tag, at::Tensor());
    }
  }
  for (const int rank : ranks) {
    comm->receive(rank, tag, nullptr, nullptr);
  }
  barrier(world, world.leads() ? kDefaultTimeoutS : kPatienceS);
}

int threads_of_process(World& world) {
  return internal::share_of_cores(all_gather(world, usable_cores_id(), kPatienceS));
}

std::vector<double> settled_speeds(const std::function<std::vector<double>()>& measure,
                                   int most_rounds) {
  std::vector<double> best = measure();
  const auto equals_first = [&best](double speed) { return is_equal_speed(speed, best.front()); };
  for (int round = 1; round < most_rounds && !std::ranges::all_of(best, equals_first); ++round) {
    std::ranges::transform(best, measure(), best.begin(), std::ranges::max);
  }
  std::ranges::replace_if(best, equals_first, double{best.front()});
  return best;
}

std::optional<double> measure_unattended(World& world, int threads) {
  constexpr double kTurnS = 1.25 * kFloatSeconds;
  const auto machines = all_gather(world, machine_id(), kPatienceS);
  if (world.leads()) {
    return std::nullopt;
  }
  const auto sleep_for_turns = [](int64_t turns) {
    std::this_thread::sleep_for(std::chrono::duration<double>(kTurnS * static_cast<double>(turns)));
  };
  const auto own = machines.begin() + world.process();
  const int64_t turn = std::count(machines.begin() + 1, own, *own) % kMostTurnsPerRound;
  const int64_t turns = std::count(machines.begin() + 1, machines.end(), *own);
  sleep_for_turns(turn);
  const double speed = speed_in(at::kFloat, at::kCPU, threads);
  sleep_for_turns(std::min<int64_t>(turns, kMostTurnsPerRound) - 1 - turn);
  // Or the first microbatch would wait for this at each stage, one after another.
  product_choice_of(nullptr);
  return speed;
}

std::vector<ProcessSpeed> pooled_speeds(const std::vector<SpeedSamples>& samples) {
  std::vector<double> best;
  std::map<std::string, std::vector<int>> of_machine;
  for (const auto& [machine, alone, together] : samples) {
    of_machine[machine].push_back(static_cast<int>(best.size()));
    best.push_back(std::max(alone, together));
  }
  const double typical = median(best);
  std::vector<ProcessSpeed> speeds(samples.size());
  for (const std::vector<int>& processes : std::views::values(of_machine)) {
    double alone = 0;
    double together = 0;
    for (const int process : processes) {
      alone += best[process];
      together += std::get<2>(samples[process]);
    }
    const bool shares = processes.size() > 1 && !is_equal_speed(together, alone);
    for (const int process : processes) {
      speeds[process] = {is_equal_speed(best[process], typical) ? typical : best[process],
                         processes.front(), shares ? together / alone : 1};
    }
  }
  return speeds;
}

std::vector<ProcessSpeed> settle_speeds(World& world, at::Device device, int threads,
                                        std::optional<double> earlier) {
  // This also waits until the workers have finished measuring.
  for (const CachedProducts& each : all_gather(world, cached_products(), kPatienceS)) {
    adopt_cached_products(each);
  }
  const double alone = earlier ? *earlier : speed_in(at::kFloat, device, threads);
  barrier(world, kPatienceS);
  const SpeedSamples own(machine_id(), alone, speed_in(at::kFloat, device, threads));
  return pooled_speeds(all_gather(world, own, kPatienceS));
}

Value measure_hardware(World& world, const UsableDevices& own, int threads, Measurement measurement,
                       const std::vector<at::Device>& known) {
  constexpr double kFixedFlopsPerS = 4e10;
  const std::vector<double> memory =
      measure_available_memory(world, known.empty() ? own.devices : known);
  const bool is_fixed =
      broadcast(world, uses_fixed_costs() || measurement == Measurement::kNone, kPatienceS);
  follow_float32_mode(world);
  const DeviceRows own_rows = describe_devices(own.devices, threads, is_fixed);
  const std::vector<DeviceRows> rows = all_gather(world, own_rows, kPatienceS);
  const auto is_gpu_process = [](const DeviceRows& each) {
    return !each.empty() && std::get<0>(each.front()) != "cpu";
  };
  const bool has_gpus = std::ranges::any_of(rows, is_gpu_process);
  const bool ranks_gpus = has_gpus && (rows.size() > 1 || own_rows.size() > 1);
  const bool guesses = broadcast(world, measurement == Measurement::kSpeedsLater, kPatienceS) &&
                       !is_fixed && !has_gpus && rows.size() > 1;
  const std::vector<double> assumed(own.devices.size(), kFixedFlopsPerS * (guesses ? threads : 1));
  std::map<std::string, std::vector<double>> speeds;
  for (const at::ScalarType dtype : {at::kFloat, at::kBFloat16, at::kHalf}) {
    const auto measure = [&] { return measure_in_turns(world, own.devices, threads, dtype); };
    if (dtype == at::kFloat || ranks_gpus) {
      speeds[dtype_name(dtype)] = is_fixed || guesses ? gathered(world, assumed)
                                                      : settled_speeds(measure, most_rounds(world));
    }
  }
  const ProcessMemory occupied = measure_process_memory();
  const auto processes =
      all_gather(world, std::pair(occupied.anonymous_bytes, occupied.library_bytes), kPatienceS);
  std::size_t num_described = 0;
  for (const DeviceRows& each : rows) {
    num_described += each.size();
  }
  Value described = Value::list();
  for (int process = 0; world.leads() && process < std::ssize(rows); ++process) {
    int index = 0;
    for (const auto& [name, host, its_threads, capability, links] : rows[process]) {
      Value device;
      device.set("process", Value::of(process));
      device.set("index", Value::of(index++));
      device.set("name", Value::of(name));
      device.set("host", Value::of(host));
      device.set("threads", Value::of(its_threads));
      const std::size_t place = memory.size() - num_described + described.array.size();
      device.set("memory_bytes", Value::of(memory.at(place)));
      device.set("anonymous_bytes", Value::of(processes[process].first));
      device.set("library_bytes", Value::of(processes[process].second));
      device.set("capability",
                 value_list(std::vector<int64_t>(capability.begin(), capability.end())));
      device.set("links", link_values(links));
      Value by_dtype;
      for (const auto& [dtype, of_devices] : speeds) {
        by_dtype.set(dtype, Value::of(of_devices.at(described.array.size())));
      }
      device.set("flops_per_s", by_dtype);
      described.push(device);
    }
  }
  Value notes = Value::list();
  for (const std::vector<std::string>& each : all_gather(world, own.notes, kPatienceS)) {
    notes.push(value_list(each));
  }
  Value hardware;
  hardware.set("devices", described);
  hardware.set("guesses_speeds", Value::of(guesses));
  hardware.set("notes", notes);
  hardware.set("links", ring_links(world, is_fixed));
  return hardware;
}

}  // namespace millrace::remote
