// After Goto and van de Geijn, "Anatomy of High-Performance Matrix Multiplication", TOMS 2008. The
// right matrix is packed a block at a time, just before its use, and the next block is prefetched
// meanwhile. A weight is therefore read from memory once, behind the arithmetic.
#include "millrace/kernels/matmul.h"

#include "millrace/kernels/simd/tile.h"
#include "millrace/kernels/simd/transpose.h"

namespace millrace::kernels::MILLRACE_TARGET {
namespace {

// The size of equal blocks, of at most about `most`, that cover `count`.
int64_t even_block(int64_t count, int64_t most, int64_t unit) {
  return round_up(divide_up(count, divide_up(count, most)), unit);
}

class BlockedProduct {
 public:
  explicit BlockedProduct(const Matmul& call)
      : call_(call),
        width_(kLanes * (call.schedule.tile_vectors == 0
                             ? kTileVectors
                             : std::min(call.schedule.tile_vectors, kMaxTileVectors))),
        block_{even_block(call.size.rows, call.schedule.row_block, 1),
               even_block(call.size.columns, call.schedule.column_block, width_),
               even_block(call.size.depth, call.schedule.depth_block,
                          call.size.depth > call.schedule.depth_block ? kLineFloats : 1)},
        packs_left_(call.schedule.packs_left || call.left.column_stride != 1),
        left_(packs_left_ ? block_.rows * (block_.depth + kLanes) : 0),
        right_(block_.depth * block_.columns) {}

  void run() {
    for (int64_t i = 0; i < call_.size.rows; i += block_.rows) {
      for (int64_t k = 0; k < call_.size.depth; k += block_.depth) {
        if (packs_left_) {
          pack_left(call_.left.from(i, k), size_at(i, 0, k));
        }
        for (int64_t j = 0; j < call_.size.columns; j += block_.columns) {
          multiply(i, j, k);
        }
      }
    }
  }

 private:
  ProductSize size_at(int64_t i, int64_t j, int64_t k) const {
    return {std::min(block_.rows, call_.size.rows - i),
            std::min(block_.columns, call_.size.columns - j),
            std::min(block_.depth, call_.size.depth - k)};
  }

  int64_t tile_rows(int64_t remaining) const {
    return next_tile_rows(remaining, call_.schedule.tile_rows, width_);
  }

  // A tile's rows are interleaved. It is followed by room for the overhang of a vector.
  float* packed_tile(int64_t first_row) const {
    return left_.data() + first_row * (block_.depth + kLanes);
  }

  void pack_left(const MatrixView& left, const ProductSize& size) const {
    // Contiguous columns are read a few at a time, so that the reads are sequential.
    const int64_t at_once = left.row_stride == 1 ? 8 : size.depth;
    for (int64_t k = 0; k < size.depth; k += at_once) {
      const int64_t count = std::min(at_once, size.depth - k);
      for (int64_t i = 0, rows = 0; i < size.rows; i += rows) {
        rows = tile_rows(size.rows - i);
        const MatrixView from = left.from(i, k);
        float* to = packed_tile(i) + k * rows;
        if (left.row_stride == 1 && rows <= kLanes && i + kLanes <= size.rows) {
          for (int64_t c = 0; c < count; ++c) {
            store(to + c * rows, load(from.from(0, c).data));
          }
        } else if (left.column_stride == 1 && rows > kLanes) {
          transpose(from.data, from.row_stride, rows, count, to, rows, Write::kExact);
        } else {
          copy_matrix(from.transposed(), count, rows, to, rows);
        }
      }
    }
  }

  Prefetcher block_after(int64_t j, int64_t k) const {
    j += block_.columns;
    if (j >= call_.size.columns) {
      j = 0;
      k += block_.depth;
    }
    if (!call_.schedule.prefetches || k >= call_.size.depth) {
      return {};
    }
    const ProductSize size = size_at(0, j, k);
    return {call_.right.from(k, j), size.depth, size.columns};
  }

  void multiply(int64_t first_row, int64_t j, int64_t k) const {
    const ProductSize size = size_at(first_row, j, k);
    const Panels right =
        pack_panels(call_.right.from(k, j), size.depth, size.columns, right_.data(), width_);
    const ProductOutput output =
        (k == 0 ? call_.output : call_.output.accumulating()).from(first_row, j);
    Prefetcher prefetcher = block_after(j, k);
    for (int64_t i = 0, rows = 0; i < size.rows; i += rows) {
      rows = tile_rows(size.rows - i);
      const MatrixView left =
          packs_left_ ? MatrixView{packed_tile(i), 1, rows} : call_.left.from(first_row + i, k);
      multiply_block({rows, size.columns, size.depth}, left, right, output.from(i, 0), &prefetcher);
    }
  }

  const Matmul& call_;
  int64_t width_;  // of a panel
  ProductSize block_;
  bool packs_left_;
  Scratch left_;
  Scratch right_;
};

}  // namespace

void matmul(const Matmul& call) { BlockedProduct(call).run(); }

}  // namespace millrace::kernels::MILLRACE_TARGET
