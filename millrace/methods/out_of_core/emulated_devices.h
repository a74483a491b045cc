// Devices that the CPU emulates. Each has a private arena of limited size, computes in the thread
// that calls it, and sleeps to match its speed and the bandwidth of its links.
#pragma once

#include <functional>

#include "millrace/methods/out_of_core/out_of_core_config.h"
#include "millrace/methods/out_of_core/tile_device.h"
#include "millrace/methods/out_of_core/tiled_matmul.h"

namespace millrace::kernels {

// One for each of `config.speeds`.
TileDevices emulated_devices(const OutOfCoreConfig& config);

// A Model::product that runs each product in tiles on such devices.
inline std::function<void(const Matmul&)> out_of_core_product(const OutOfCoreConfig& config) {
  return
      [config](const Matmul& product) { tiled_matmul(product, config, emulated_devices(config)); };
}

}  // namespace millrace::kernels
