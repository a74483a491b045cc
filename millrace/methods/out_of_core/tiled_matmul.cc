#include "millrace/methods/out_of_core/tiled_matmul.h"

#include <fmt/format.h>

#include <algorithm>
#include <deque>
#include <future>

#include "millrace/base/error.h"
#include "millrace/methods/out_of_core/task_queue.h"
#include "millrace/methods/out_of_core/tile_worker.h"

namespace millrace::kernels {
namespace {

// As many rows as fit a cache with all their left tiles, beside two columns of right tiles. If a
// batch's rows do not fit, two rows make a batch square, which shares the most tiles.
int64_t rows_per_band(int64_t cache_slots, int64_t depth_tiles) {
  const int64_t rows = cache_slots / depth_tiles - 2;
  return std::max<int64_t>(2, rows / TileWorker::kLargestBatch * TileWorker::kLargestBatch);
}

void check_tile_memory(const TileDevice& device, int64_t tile) {
  const int64_t needed = TileWorker::kSlotsPerTask * TileShape{tile, tile}.bytes();
  if (device.memory_bytes() < needed) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("a task needs {} bytes for {} tiles of {} x {}, but a device has {}; "
                            "raise memory_bytes or lower tile",
                            needed, TileWorker::kSlotsPerTask, tile, tile, device.memory_bytes()))
        .at_key("train.out_of_core.memory_bytes");
  }
}

// The calling thread serves the first device. A worker waits only for its own copies, each with a
// deadline, so joining the threads is bounded too.
void run_tile_workers(std::deque<TileWorker>& workers, TileTaskQueue& queue) {
  const auto run = [&](int64_t index) {
    try {
      workers[index].run(queue);
    } catch (...) {
      queue.clear();
      throw;
    }
  };
  std::vector<std::future<void>> threads;
  for (int64_t i = 1; i < std::min<int64_t>(std::ssize(workers), queue.size()); ++i) {
    threads.push_back(std::async(std::launch::async, run, i));
  }
  run(0);
  for (std::future<void>& thread : threads) {
    thread.get();
  }
}

}  // namespace

std::vector<TileDeviceWork> tiled_matmul(const Matmul& product, const OutOfCoreConfig& config,
                                         TileDevices devices) {
  MILLRACE_CHECK(!devices.empty() && config.tile > 0);
  std::deque<TileWorker> workers;
  for (std::unique_ptr<TileDevice>& device : devices) {
    check_tile_memory(*device, config.tile);
    workers.emplace_back(product, config, *device, workers);
  }
  const auto tiles = [&config](int64_t count) { return (count + config.tile - 1) / config.tile; };
  const int64_t cache_slots =
      std::ranges::min_element(workers, {}, &TileWorker::cache_slots)->cache_slots();
  TileTaskQueue queue(tiles(product.size.rows), tiles(product.size.columns),
                      rows_per_band(cache_slots, tiles(product.size.depth)), std::ssize(workers));
  run_tile_workers(workers, queue);

  std::vector<TileDeviceWork> work;
  for (const TileWorker& worker : workers) {
    work.push_back(worker.work());
  }
  return work;
}

}  // namespace millrace::kernels
