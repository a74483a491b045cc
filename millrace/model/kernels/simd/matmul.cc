// After Goto and van de Geijn, "Anatomy of High-Performance Matrix Multiplication", TOMS 2008. The
// right matrix is packed a block at a time, just before its use, and the next block is prefetched
// meanwhile. A weight is therefore read from memory once, behind the arithmetic.
#include "millrace/model/kernels/matmul.h"

#include "millrace/model/kernels/compact.h"
#include "millrace/model/kernels/simd/encoded_product.h"
#include "millrace/model/kernels/simd/tile.h"
#include "millrace/model/kernels/simd/transpose.h"

namespace millrace::kernels::MILLRACE_TARGET {
namespace {

// Up to this many rows or columns, the other matrix is read too few times to pay for packing it.
constexpr int64_t kNarrowProduct = 16;
// From this many columns, even a left matrix with contiguous rows is worth packing.
constexpr int64_t kWideProduct = 384;

bool should_pack_left(const Matmul& call) {
  const ProductSize& size = call.size;
  return call.schedule.packs_left || size.columns >= kWideProduct ||
         (call.left.column_stride != 1 && std::min(size.rows, size.columns) > kNarrowProduct);
}

ProductSize block_size(const Matmul& call, int64_t width) {
  const auto& [rows, columns, depth] = call.size;
  const MatmulSchedule& most = call.schedule;
  // A shallow block is wider, so that the output is written in longer runs.
  const int64_t widening = std::max<int64_t>(1, most.depth_block / depth);
  return {even_block(rows, most.row_block, 1),
          even_block(columns, std::min(columns, most.column_block) * widening, width),
          even_block(depth, most.depth_block, depth > most.depth_block ? kCompactAlignment : 1)};
}

Panels right_panels(const MatrixView& right, const ProductSize& size, float* to, int64_t width) {
  if (size.rows <= kNarrowProduct && right.column_stride == 1 && size.columns % kLanes == 0) {
    return {right.data, right.row_stride, width, width};
  }
  return pack_panels(right, size.depth, size.columns, to, width);
}

Panels right_panels(const CompactMatrix& right, const ProductSize& size, float* to, int64_t width) {
  // Small pieces, which stay in the L1 cache until they are transposed.
  constexpr int64_t kPieceDepth = 64;
  alignas(Vector) float piece[kMaxTileVectors * kLanes * kPieceDepth];
  for (int64_t j = 0; j < size.columns; j += width) {
    const int64_t columns = std::min(width, size.columns - j);
    float* panel = to + j * size.depth;
    if (!right.transposed) {
      if (columns < width) {
        std::fill_n(panel, size.depth * width, 0.0F);  // subnormal leftovers would be slow
      }
      decode_rows(right.from(0, j), size.depth, columns, panel, width);
      continue;
    }
    for (int64_t k = 0; k < size.depth; k += kPieceDepth) {
      const int64_t depth = std::min(kPieceDepth, size.depth - k);
      decode_rows(right.from(k, j), columns, depth, piece, kPieceDepth);
      transpose(piece, kPieceDepth, columns, depth, panel + k * width, width, Write::kWholeVectors);
    }
  }
  return {to, width, size.depth * width, width};
}

// `Right` is MatrixView or CompactMatrix.
template <typename Right>
class BlockedProduct {
 public:
  BlockedProduct(const Matmul& call, const Right& right)
      : call_(call),
        source_(right),
        width_(kLanes * (call.schedule.tile_vectors == 0
                             ? kTileVectors
                             : std::min(call.schedule.tile_vectors, kMaxTileVectors))),
        block_(block_size(call, width_)),
        packs_left_(should_pack_left(call)),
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
    return prefetcher_of(source_.from(k, j), size_at(0, j, k));
  }

  // The next block to pack, or else the next rows to read in place.
  Prefetcher left_after(int64_t i, int64_t k, int64_t rows_done) const {
    i += packs_left_ ? 0 : rows_done;
    k += packs_left_ ? block_.depth : 0;
    if (i >= call_.size.rows || k >= call_.size.depth) {
      return {};
    }
    const ProductSize size = size_at(i, 0, k);
    return {call_.left.from(i, k), packs_left_ ? size.rows : std::min(size.rows, kTileRows),
            size.depth};
  }

  void multiply(int64_t first_row, int64_t j, int64_t k) const {
    const ProductSize size = size_at(first_row, j, k);
    const Panels right = right_panels(source_.from(k, j), size, right_.data(), width_);
    const ProductOutput output =
        (k == 0 ? call_.output : call_.output.accumulating()).from(first_row, j);
    Prefetcher prefetcher = block_after(j, k);
    const int64_t bursts =  // per row of tiles
        divide_up(size.columns, width_) * divide_up(size.depth, Prefetcher::kStepsPerBurst);
    // Where the left matrix is the larger one, most rows of tiles prefetch that.
    const bool streams_left = call_.schedule.prefetches && size.rows > call_.size.columns &&
                              std::min(call_.size.columns, size.depth) > kNarrowProduct;
    prefetcher.spread_over(bursts * divide_up(std::min(size.rows, call_.size.columns), kTileRows));
    for (int64_t i = 0, rows = 0; i < size.rows; i += rows) {
      rows = tile_rows(size.rows - i);
      if (streams_left && j == 0 && prefetcher.is_done()) {
        prefetcher = left_after(first_row, k, i + rows);
        prefetcher.spread_over(packs_left_ ? bursts * divide_up(size.rows - i, kTileRows) : bursts);
      }
      const MatrixView left =
          packs_left_ ? MatrixView{packed_tile(i), 1, rows} : call_.left.from(first_row + i, k);
      multiply_block({rows, size.columns, size.depth}, left, right, output.from(i, 0), &prefetcher);
      if (k + size.depth == call_.size.depth) {
        finish_block(call_, first_row + i, j, {rows, size.columns});
      }
    }
  }

  const Matmul& call_;
  Right source_;
  int64_t width_;  // of a panel
  ProductSize block_;
  bool packs_left_;
  Scratch left_;
  Scratch right_;
};

}  // namespace

Prefetcher prefetcher_of(const MatrixView& right, const ProductSize& size) {
  return {right, size.depth, size.columns};
}

Prefetcher prefetcher_of(const CompactMatrix& right, const ProductSize& size) {
  const int64_t count = right.transposed ? size.depth : size.columns;
  const CompactBlock block = compact_block(right.format, right.block_elements);
  return {right.data + right.offset / block.elements * block.bytes,
          divide_up(right.offset % block.elements + count, block.elements) * block.bytes,
          right.stride_bytes, right.transposed ? size.columns : size.depth};
}

void finish_block(const Matmul& call, int64_t row, int64_t column, const ProductSize& size) {
  const int64_t offset = row * call.output.stride + column;
  if (const ProductEpilogue own = call.epilogue.from(offset); own.result != nullptr) {
    pointwise_block(own.op, call.output.out + offset, own.other, own.result, size.rows,
                    size.columns, call.output.stride);
  }
}

void float_matmul(const Matmul& call, const MatrixView& right) {
  BlockedProduct(call, right).run();
}

void float_matmul(const Matmul& call, const CompactMatrix& right) {
  BlockedProduct(call, right).run();
}

void matmul(const Matmul& call) {
  call.on_matrix_unit ? split_matmul(call, call.right) : float_matmul(call, call.right);
}

void compact_matmul(const Matmul& call, const CompactMatrix& right) {
  if (call.in_integers) {
    integer_matmul(call, right);
  } else {
    call.on_matrix_unit ? split_matmul(call, right) : float_matmul(call, right);
  }
}

}  // namespace millrace::kernels::MILLRACE_TARGET
