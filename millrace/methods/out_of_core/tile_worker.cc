#include "millrace/methods/out_of_core/tile_worker.h"

#include <fmt/format.h>

#include <algorithm>
#include <utility>

#include "millrace/base/error.h"

namespace millrace::kernels {
namespace {

int64_t tile_slots_of(const TileDevice& device, int64_t tile) {
  return device.memory_bytes() / TileShape{tile, tile}.bytes();
}

}  // namespace

TileWorker::TileWorker(const Matmul& product, const OutOfCoreConfig& config, TileDevice& device,
                       std::deque<TileWorker>& all)
    : product_(product),
      config_(config),
      device_(device),
      all_(all),
      batch_(std::min(kLargestBatch, tile_slots_of(device, config.tile) / kSlotsPerTask)),
      cache_slots_(tile_slots_of(device, config.tile) - batch_ * kResultSlotsPerTask),
      cache_(cache_slots_, batch_ * kOperandSlotsPerTask, [this] { return allocate_slot(); }) {}

void TileWorker::run(TileTaskQueue& queue) {
  ResultBuffers current;
  ResultBuffers previous;
  Step step = start_loading(queue.take(batch_), 0);
  while (!step.tasks.empty()) {
    const bool is_last = step.depth + config_.tile >= product_.size.depth;
    Step next = is_last ? start_loading(queue.take(batch_), 0)
                        : start_loading(step.tasks, step.depth + config_.tile);
    finish_write_back(current);
    compute(step, current);
    if (is_last) {
      start_write_back(step.tasks, current);
      std::swap(current, previous);
    }
    step = std::move(next);
  }
  finish_write_back(current);
  finish_write_back(previous);
}

ProductSize TileWorker::size_of(const TileTask& task, int64_t depth) const {
  const int64_t tile = config_.tile;
  return {std::min(tile, product_.size.rows - task.row * tile),
          std::min(tile, product_.size.columns - task.column * tile),
          std::min(tile, product_.size.depth - depth)};
}

float* TileWorker::allocate_slot() { return device_.allocate({config_.tile, config_.tile}); }

void TileWorker::wait(TileDevice::Copy copy) {
  if (!device_.wait(copy, config_.timeout_s)) {
    throw Error(ErrorCode::kTimeout,
                fmt::format("the copy of a tile takes more than {} s; raise timeout_s, "
                            "host_bytes_per_s or peer_bytes_per_s",
                            config_.timeout_s))
        .at_key("train.out_of_core.timeout_s");
  }
}

TileWorker::Step TileWorker::start_loading(std::vector<TileTask> tasks, int64_t depth) {
  using enum TileOperand;
  const MatrixView addend = {product_.output.addend, product_.output.addend_stride};
  const bool is_bias = addend.row_stride == 0;
  Step step = {std::move(tasks), depth};
  for (const TileTask& task : step.tasks) {
    const ProductSize size = size_of(task, depth);
    const int64_t row = task.row * config_.tile;
    const int64_t column = task.column * config_.tile;
    std::vector<HeldTile>& tiles = step.operands.emplace_back();
    tiles.push_back(hold({kLeft, row, depth}, product_.left, {size.rows, size.depth}));
    tiles.push_back(hold({kRight, depth, column}, product_.right, {size.depth, size.columns}));
    if (depth == 0 && addend.data != nullptr) {
      tiles.push_back(is_bias ? hold({kAddend, 0, column}, addend, {1, size.columns})
                              : hold({kAddend, row, column}, addend, {size.rows, size.columns}));
      tiles.back().view.row_stride = is_bias ? 0 : size.columns;
    }
  }
  return step;
}

// A tile of a column-major operand stays column-major, so that no copy transposes.
TileWorker::HeldTile TileWorker::hold(const TileKey& key, const MatrixView& operand,
                                      TileShape shape) {
  MatrixView host = operand.from(key.row, key.column);
  const bool is_column_major = host.column_stride != 1 && host.row_stride == 1;
  if (is_column_major) {
    host = host.transposed();
    std::swap(shape.rows, shape.columns);
  }
  HeldTile tile = {cache_.find(key)};
  if (tile.slot == nullptr) {
    tile.slot = cache_.add(config_.cache == TileCaching::kNone ? std::nullopt : std::optional(key));
    start_copy(key, host, shape, tile);
  }
  const MatrixView stored = {tile.slot->data(), shape.columns};
  tile.view = is_column_major ? stored.transposed() : stored;
  return tile;
}

void TileWorker::start_copy(const TileKey& key, const MatrixView& host, const TileShape& shape,
                            HeldTile& tile) {
  if (config_.cache == TileCaching::kPeer) {
    for (TileWorker& peer : all_) {
      tile.borrowed = &peer == this ? nullptr : peer.cache_.borrow(key);
      if (tile.borrowed != nullptr) {
        tile.lender = &peer.cache_;
        tile.copy = device_.copy_from_peer(tile.borrowed->data(), shape, tile.slot->data());
        work_.bytes_from_peers += shape.bytes();
        return;
      }
    }
  }
  tile.copy = device_.upload(host, shape, tile.slot->data());
  work_.bytes_from_host += shape.bytes();
}

// Tiles are used in the order in which they were requested. The copy behind a hit has therefore
// been finished already.
void TileWorker::finish_copy(const HeldTile& tile) {
  if (tile.copy) {
    wait(*tile.copy);
    cache_.mark_loaded(tile.slot);
  }
  if (tile.lender != nullptr) {
    tile.lender->give_back(tile.borrowed);
  }
}

void TileWorker::compute(const Step& step, ResultBuffers& results) {
  while (results.tiles.size() < step.tasks.size()) {
    results.tiles.push_back(allocate_slot());
  }
  for (std::size_t t = 0; t < step.tasks.size(); ++t) {
    const std::vector<HeldTile>& tiles = step.operands[t];
    for (const HeldTile& tile : tiles) {
      finish_copy(tile);
    }
    const ProductSize size = size_of(step.tasks[t], step.depth);
    const MatrixView addend = tiles.size() > 2 ? tiles[2].view : MatrixView();
    const ProductOutput output = {results.tiles[t], size.columns, addend.data, addend.row_stride};
    device_.multiply({size, tiles[0].view, tiles[1].view,
                      step.depth == 0 ? output : output.accumulating(), product_.schedule});
    for (const HeldTile& tile : tiles) {
      cache_.release(tile.slot);
    }
  }
}

void TileWorker::start_write_back(const std::vector<TileTask>& tasks, ResultBuffers& results) {
  for (std::size_t t = 0; t < tasks.size(); ++t) {
    const ProductSize size = size_of(tasks[t], 0);
    const TileShape shape = {size.rows, size.columns};
    const ProductOutput host =
        product_.output.from(tasks[t].row * config_.tile, tasks[t].column * config_.tile);
    results.downloads.push_back(device_.download(results.tiles[t], shape, host.out, host.stride));
    work_.bytes_to_host += shape.bytes();
    ++work_.tasks;
  }
}

void TileWorker::finish_write_back(ResultBuffers& results) {
  for (const TileDevice::Copy copy : std::exchange(results.downloads, {})) {
    wait(copy);
  }
}

}  // namespace millrace::kernels
