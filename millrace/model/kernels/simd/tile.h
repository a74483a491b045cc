// Products of blocks that fit the cache, one register tile at a time. Every kernel's
// multiplications run here.
//
// The left operand is read in place, an element at a time. The right one is read in whole vectors,
// from panels: strips of columns, each a tile wide.
#pragma once

#include "millrace/model/kernels/matmul.h"
#include "millrace/model/kernels/simd/vector.h"

namespace millrace::kernels::MILLRACE_TARGET {

inline constexpr int64_t kTileRows = 6;
inline constexpr int64_t kTileVectors = kLanes == 16 ? 4 : 2;
inline constexpr int64_t kPanelColumns = kTileVectors * kLanes;
inline constexpr int64_t kMaxTileVectors = kLanes == 16 ? 4 : 3;

// A left operand whose element (i, k) is data[row_offsets[i] + column_offsets[k]].
struct GatheredMatrix {
  const float* data;
  const int64_t* row_offsets;
  const int64_t* column_offsets;

  GatheredMatrix from(int64_t row, int64_t column) const {
    return {data, row_offsets + row, column_offsets + column};
  }
};

// A right operand. Rows are readable up to a multiple of kLanes; the values there do not matter.
struct Panels {
  const float* data;
  int64_t row_stride;
  int64_t panel_stride;
  int64_t width = kPanelColumns;  // a multiple of kLanes, of at most kMaxTileVectors vectors

  // A matrix with contiguous rows, read in place.
  static Panels of(const float* rows, int64_t stride) { return {rows, stride, kPanelColumns}; }
  // `column` is a multiple of the width.
  Panels from(int64_t row, int64_t column) const {
    return {data + row * row_stride + column / width * panel_stride, row_stride, panel_stride,
            width};
  }
};

// Copies a [depth, columns] matrix into depth * round_up(columns, width) floats.
Panels pack_panels(const MatrixView& matrix, int64_t depth, int64_t columns, float* to,
                   int64_t width = kPanelColumns);

// Memory that a product brings into the L2 cache while it runs: a burst of lines at the start of
// each tile, and after every kStepsPerBurst steps along the depth.
class Prefetcher {
 public:
  static constexpr int64_t kStepsPerBurst = 64;

  Prefetcher() = default;
  Prefetcher(const MatrixView& matrix, int64_t rows, int64_t columns);
  // `runs` ranges of memory.
  Prefetcher(const uint8_t* first, int64_t run_bytes, int64_t stride_bytes, int64_t runs);

  // Sizes the bursts so that this many cover the memory.
  void spread_over(int64_t bursts);
  bool is_done() const { return runs_ == 0; }
  void burst() {
    for (int64_t lines = burst_lines_; lines > 0; --lines) {
      __builtin_prefetch(run_ + next_, 0, 2);
      next_ += kLineBytes;
      if (next_ >= length_) {
        if (--runs_ == 0) {
          return;
        }
        next_ = 0;
        run_ += stride_;
      }
    }
  }

 private:
  static constexpr int64_t kLineBytes = 64;

  const uint8_t* run_ = nullptr;
  int64_t next_ = 0;
  int64_t length_ = 0;
  int64_t stride_ = 0;
  int64_t runs_ = 0;
  int64_t burst_lines_ = 8;
};

// The rows of the next tile. The last two tiles are about equal, since a low tile is slow.
int64_t next_tile_rows(int64_t remaining, int64_t most, int64_t panel_width);

// Each element's sum runs over the depth in order, whatever the tiles. `Left` is MatrixView or
// GatheredMatrix. It is fastest if the right operand fits the L2 cache or is one panel.
template <typename Left>
void multiply_block(const ProductSize& size, const Left& left, const Panels& right,
                    const ProductOutput& output, Prefetcher* prefetcher = nullptr);

}  // namespace millrace::kernels::MILLRACE_TARGET
