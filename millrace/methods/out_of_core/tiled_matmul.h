// A matrix product whose operands stay in host memory, computed in tiles by devices of unequal
// speed and small memory. After Wang, Wu, Xiao and Yi, "Large Scale Artificial Neural Network
// Training Using Multi-GPUs", SC15 poster, and its library BLASX.
//
// Each device has a thread that takes batches of tasks from one queue. It looks for an operand tile
// in its own cache, then in its peers' caches, then on the host. Copies overlap the arithmetic.
//
// Not from the paper: the order of the tasks, smaller batches at the end of the queue, and the
// limit on the tiles that peers borrow.
#pragma once

#include <cstdint>
#include <vector>

#include "millrace/methods/out_of_core/out_of_core_config.h"
#include "millrace/methods/out_of_core/tile_device.h"

namespace millrace::kernels {

// What one device did for a product.
struct TileDeviceWork {
  int64_t tasks = 0;
  int64_t bytes_from_host = 0;
  int64_t bytes_from_peers = 0;
  int64_t bytes_to_host = 0;
};

// Reads `tile`, `cache` and `timeout_s` of the configuration. One device sums a tile of the result,
// in order of depth, so the bits depend on `tile` but not on the devices or the cache.
//
// Throws Error(kInvalidArgument) if a device's memory is too small for a task, kTimeout if a copy
// takes too long, and what a device throws. All threads have ended by then.
std::vector<TileDeviceWork> tiled_matmul(const Matmul& product, const OutOfCoreConfig& config,
                                         TileDevices devices);

}  // namespace millrace::kernels
