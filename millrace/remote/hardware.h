// Chooses and measures the devices of a script's job, and the links between its processes. The
// functions that take a world are collective over its processes.
#pragma once

#include <c10/core/Device.h>

#include <functional>
#include <string>
#include <vector>

#include "millrace/base/document.h"
#include "millrace/comm/world.h"

namespace millrace::remote {

struct DeviceChoice {
  std::vector<at::Device> devices{};
  bool is_divided = false;  // among the processes that see the same ones
};

// `names` are different devices of one type. A type alone, such as "cuda", means a share of those
// that are visible. So does an empty list if the host has GPUs; otherwise that means the CPU.
// Throws Error(kUnsupported) for a missing device, mixed types, or more than `most` names.
DeviceChoice read_devices(std::vector<std::string> names, int most);

// Returns this process's share: consecutive devices, of those that no process has named.
// Processes use the same device only if there are too few.
std::vector<at::Device> devices_of_process(World& world, const DeviceChoice& choice);

// This process's cores, divided among the processes that may run on them.
int threads_of_process(World& world);

// Repeats a measurement of all devices while their speeds differ, and keeps each device's best, so
// that a short disturbance does not decide a placement. A speed that differs from the first one
// only by noise becomes equal to it, so that placements are the same from run to run.
std::vector<double> settled_speeds(const std::function<std::vector<double>()>& measure,
                                   int most_rounds);

// Returns, in process 0:
//   "devices": for each device of each process, in order, its "process", "index", "name", "host",
//              "threads", "memory_bytes" and "flops_per_s"
//   "links":   for each process, "bandwidth_bytes_per_s" and "latency_s" to the next one in a ring
Value measure_hardware(World& world, const std::vector<at::Device>& devices, int threads);

}  // namespace millrace::remote
