// Chooses and measures the devices of a script's job, and the links between its processes. The
// functions that take a world are collective over its processes.
#pragma once

#include <c10/core/Device.h>

#include <functional>
#include <optional>
#include <string>
#include <tuple>
#include <vector>

#include "millrace/base/document.h"
#include "millrace/comm/world.h"

namespace millrace::remote {

struct DeviceChoice {
  std::vector<at::Device> devices{};
  bool is_divided = false;    // among the processes that see the same ones
  bool is_automatic = false;  // the user has not asked for GPUs
};

// `names` are different devices of one type. A type alone, such as "cuda", means a share of those
// that are visible. So does an empty list if the host has GPUs; otherwise that means the CPU.
// Throws Error(kUnsupported) for a missing device, mixed types, or more than `most` names.
DeviceChoice read_devices(std::vector<std::string> names, int most);

// Returns this process's share: consecutive devices, of those that no process has named.
// Processes use the same device only if there are too few.
std::vector<at::Device> devices_of_process(World& world, const DeviceChoice& choice);

struct UsableDevices {
  std::vector<at::Device> devices{};
  std::vector<std::string> notes{};  // why the others are left out
};

// Leaves out the GPUs that cannot run PyTorch's kernels, and those that are worse than the CPU with
// so many `threads`. If none is left and it `may_use_cpu`, the result is the CPU. Otherwise it
// keeps the worse ones, or throws Error(kUnsupported). Fixed costs compare no speeds.
UsableDevices usable_devices(const std::vector<at::Device>& devices, int threads, bool may_use_cpu,
                             bool is_fixed);

// Returns the devices on which this process computes: the usable ones of its share, or all that the
// user has named. Throws Error(kUnsupported) if a named GPU cannot run PyTorch's kernels.
UsableDevices choose_devices(World& world, const DeviceChoice& choice, int threads);

// Connects the processes from `first` on with all others, which would otherwise show a firewall
// only during a call. Throws Error(kTimeout) in process 0.
void connect_to_newcomers(World& world, int first);

// This process's cores, divided among the processes that may run on them.
int threads_of_process(World& world);

// Repeats a measurement of all devices while their speeds differ, and keeps each device's best, so
// that a short disturbance does not decide a placement. A speed that differs from the first one
// only by noise becomes equal to it, so that placements are the same from run to run.
std::vector<double> settled_speeds(const std::function<std::vector<double>()>& measure,
                                   int most_rounds);

enum class Measurement {
  kNone,  // speeds and links get fixed values
  kAll,
  // If all devices are CPUs, their speeds are guessed until settle_speeds(), and the script goes
  // on.
  kSpeedsLater,
};

// In a worker, measures its CPU in turn with the others on its machine, and chooses its kernels.
// The script returns nothing, at once.
std::optional<double> measure_unattended(World& world, int threads);

// A process's machine, its FLOPs per second alone, and those while all processes compute.
using SpeedSamples = std::tuple<std::string, double, double>;

struct ProcessSpeed {
  double flops_per_s = 0;
  int machine = 0;  // the first process on its machine
  // What the processes of its machine reach together, as a share of their speeds' sum.
  double machine_share = 1;
};

// Takes each process's better sample. Speeds that differ only by noise become equal.
std::vector<ProcessSpeed> pooled_speeds(const std::vector<SpeedSamples>& samples);

// Returns the speed of each process's device. `earlier` is this one's from measure_unattended().
// The script takes over the choice of kernels of a worker with the same processor.
std::vector<ProcessSpeed> settle_speeds(World& world, at::Device device, int threads,
                                        std::optional<double> earlier);

// Returns, in process 0:
//   "devices": for each device of each process, in order, its "process", "index", "name", "host",
//              "threads", "memory_bytes", "capability", "flops_per_s" by dtype, its "links" to
//              the process's earlier devices if they were measured, and its process's
//              "anonymous_bytes" and "library_bytes"
//   "notes":   for each process, those of its UsableDevices
//   "links":   for each process, "bandwidth_bytes_per_s" and "latency_s" to the next one in a ring
// and in all processes "guesses_speeds".
// Processes that were measured before come first, and pass their devices as `known` instead of
// `own`. They take part only in measuring the links, and in sharing their machines' memory.
// Workers first take over the script's TF32 settings. The script's `measurement` holds for all.
Value measure_hardware(World& world, const UsableDevices& own, int threads, Measurement measurement,
                       const std::vector<at::Device>& known = {});

}  // namespace millrace::remote
