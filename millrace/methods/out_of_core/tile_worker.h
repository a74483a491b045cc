// One device's part of tiled_matmul().
#pragma once

#include <deque>
#include <optional>
#include <vector>

#include "millrace/methods/out_of_core/task_queue.h"
#include "millrace/methods/out_of_core/tile_cache.h"
#include "millrace/methods/out_of_core/tiled_matmul.h"

namespace millrace::kernels {

// A batch of tasks advances through the depth together, a step of one tile at a time. Operands and
// results are double-buffered: the next step's tiles load while this one computes, and a batch is
// written back while the next one computes.
class TileWorker {
 public:
  static constexpr int64_t kLargestBatch = 4;
  static constexpr int64_t kResultSlotsPerTask = 2;
  static constexpr int64_t kOperandSlotsPerTask = 6;  // left, right and addend of two steps
  static constexpr int64_t kSlotsPerTask = kResultSlotsPerTask + kOperandSlotsPerTask;

  // The device has room for kSlotsPerTask tiles. `all` holds this worker and its peers. The
  // arguments outlive it.
  TileWorker(const Matmul& product, const OutOfCoreConfig& config, TileDevice& device,
             std::deque<TileWorker>& all);

  // Until the queue is empty and the results are on the host.
  void run(TileTaskQueue& queue);

  int64_t cache_slots() const { return cache_slots_; }
  const TileDeviceWork& work() const { return work_; }

 private:
  // An operand tile that this worker reads.
  struct HeldTile {
    TileCache::Slot* slot = nullptr;
    MatrixView view = {};
    std::optional<TileDevice::Copy> copy = {};  // unset on a hit in the own cache
    TileCache* lender = nullptr;                // of a copy from a peer
    TileCache::Slot* borrowed = nullptr;
  };
  struct Step {
    std::vector<TileTask> tasks;                       // none after the last step
    int64_t depth = 0;                                 // in elements
    std::vector<std::vector<HeldTile>> operands = {};  // per task, in the order of TileOperand
  };
  struct ResultBuffers {
    std::vector<float*> tiles;
    std::vector<TileDevice::Copy> downloads;
  };

  ProductSize size_of(const TileTask& task, int64_t depth) const;
  float* allocate_slot();
  void wait(TileDevice::Copy copy);

  Step start_loading(std::vector<TileTask> tasks, int64_t depth);
  HeldTile hold(const TileKey& key, const MatrixView& operand, TileShape shape);
  void start_copy(const TileKey& key, const MatrixView& host, const TileShape& shape,
                  HeldTile& tile);
  void finish_copy(const HeldTile& tile);

  void compute(const Step& step, ResultBuffers& results);
  void start_write_back(const std::vector<TileTask>& tasks, ResultBuffers& results);
  void finish_write_back(ResultBuffers& results);

  const Matmul& product_;
  const OutOfCoreConfig& config_;
  TileDevice& device_;
  std::deque<TileWorker>& all_;
  int64_t batch_;
  int64_t cache_slots_;
  TileCache cache_;
  TileDeviceWork work_;
};

}  // namespace millrace::kernels
