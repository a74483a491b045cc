// How much memory each rank of a run may use at this moment.
#pragma once

#include <optional>
#include <string>
#include <vector>

#include "millrace/comm/world.h"

namespace millrace {

// Bytes for each of `workers` ranks that compute on `device`, as [train] names it: a rank's share
// of its GPU's free memory, or else of its host's (base/host_memory.h). Collective over the
// processes of `world`, which is null for a single process.
std::vector<double> measure_rank_memory(World* world, int workers, const std::string& device);

// The same for these devices of each process, and limited to what other programs leave. Process 0
// gets the bytes of all devices, in the order of the processes.
std::vector<double> measure_available_memory(World& world, const std::vector<at::Device>& devices);

// The free memory of a GPU. Nothing for the CPU, and for a device that does not report it.
std::optional<double> free_device_bytes(at::Device device);

}  // namespace millrace
