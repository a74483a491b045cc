// Devices that the CPU emulates. Each has a private arena of limited size, computes in the thread
// that calls it, and sleeps to match its speed and the bandwidth of its links.
#pragma once

#include "millrace/methods/out_of_core/out_of_core_config.h"
#include "millrace/methods/out_of_core/tile_device.h"

namespace millrace::kernels {

// One for each of `config.speeds`.
TileDevices emulated_devices(const OutOfCoreConfig& config);

}  // namespace millrace::kernels
