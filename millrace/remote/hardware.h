// Measures the devices of a script's job and the links between its processes. Both functions are
// collective over the world's processes.
#pragma once

#include <c10/core/Device.h>

#include <vector>

#include "millrace/base/document.h"
#include "millrace/comm/world.h"

namespace millrace::remote {

// This process's cores, divided among the processes that may run on them.
int threads_of_process(World& world);

// Returns, in process 0:
//   "devices": for each device of each process, in order, its "process", "index", "name", "host",
//              "threads", "memory_bytes" and "flops_per_s"
//   "links":   for each process, "bandwidth_bytes_per_s" and "latency_s" to the next one in a ring
Value measure_hardware(World& world, const std::vector<at::Device>& devices, int threads);

}  // namespace millrace::remote
