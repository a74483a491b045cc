// The lock-free queue of a product's tasks. A task is one tile of the result, over the whole depth.
#pragma once

#include <algorithm>
#include <atomic>
#include <cstdint>
#include <vector>

namespace millrace::kernels {

struct TileTask {
  int64_t row = 0;  // in tiles
  int64_t column = 0;
};

// Tasks are ordered by bands of `band_rows` rows, and by column within a band. Neighbours in the
// queue therefore share operand tiles.
class TileTaskQueue {
 public:
  TileTaskQueue(int64_t rows, int64_t columns, int64_t band_rows, int64_t devices)
      : rows_(rows), columns_(columns), band_rows_(band_rows), devices_(devices), left_(size()) {}

  int64_t size() const { return rows_ * columns_; }

  // The next tasks; none if the queue is empty. Near the end they are fewer than `most`, so that
  // the devices finish together.
  std::vector<TileTask> take(int64_t most) {
    int64_t left = left_.load();
    int64_t count = 0;
    do {
      count = std::min(left, std::clamp<int64_t>(left / (2 * devices_), 1, most));
    } while (!left_.compare_exchange_weak(left, left - count));
    std::vector<TileTask> tasks;
    for (int64_t i = 0; i < count; ++i) {
      tasks.push_back(task_at(size() - left + i));
    }
    return tasks;
  }

  void clear() { left_ = 0; }

 private:
  TileTask task_at(int64_t index) const {
    const int64_t first_row = index / (band_rows_ * columns_) * band_rows_;
    const int64_t rows = std::min(band_rows_, rows_ - first_row);
    const int64_t in_band = index - first_row * columns_;
    return {first_row + in_band % rows, in_band / rows};
  }

  int64_t rows_;
  int64_t columns_;
  int64_t band_rows_;
  int64_t devices_;
  std::atomic<int64_t> left_;
};

}  // namespace millrace::kernels
