// Lets calls with activation checkpointing keep their activations in memory that nothing else
// needs.
//
// What a process needs is known from its peak so far, which includes the script's own tensors and
// the optimizer's state. The calls of a process together take half of what remains. Thread-safe.
#pragma once

#include <c10/core/Device.h>

#include "millrace/model/stage.h"

namespace millrace {

struct SpareMemoryClaim {
  // The call's size over the largest with which a whole step has run, and at least 1. The process's
  // peak may grow by as much. With 0, the call claims nothing.
  double growth = 0;
  int processes = 1;  // that share the host's memory, and may claim at the same time
};

struct DeviceUse {
  double free_bytes = 0;
  double own_bytes = 0;   // that this process holds now, including what its allocator has cached
  double peak_bytes = 0;  // the most that it has held
};

// Returns the bytes of activations that a process may keep. Negative if its peak might not fit.
double spare_bytes(const DeviceUse& use, const SpareMemoryClaim& claim);

// Returns a function that grants bytes while the process's grants on the device stay within
// `limit`.
ReserveMemory reserve_within(at::Device device, double limit);

// The same within the device's spare bytes now. Empty if there are none.
ReserveMemory reserve_spare_memory(at::Device device, SpareMemoryClaim claim);

}  // namespace millrace
