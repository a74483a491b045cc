// Products whose operands are encoded in narrower numbers while they are packed, and multiplied in
// tiles of 32 x 32 sums. An `Encoding` defines the numbers:
//
//   kPieceDepth, kBlockDepth   of a piece of 32 rows or columns, and at most of a block
//   kLeftWords, kRightWords    that a packed piece takes
//   pack_left(piece, to)       for a MatrixView of [32, kPieceDepth] with contiguous rows
//   pack_right(piece, to)      likewise of [kPieceDepth, 32]
//   multiply(left, right, pieces, sums, between)   writes the sums; calls `between` once per piece
//
// A tile with a sum that is NaN is repeated in float32, because no encoding holds an infinity.
#pragma once

#include <array>

#include "millrace/model/kernels/compact.h"
#include "millrace/model/kernels/simd/tile.h"
#include "millrace/model/kernels/simd/transpose.h"

namespace millrace::kernels::MILLRACE_TARGET {

inline constexpr int64_t kEncodedTile = 32;
using WordVector = uint32_t __attribute__((vector_size(4 * kLanes)));

// The calling thread's memory for packed blocks. With both operands in it, it fits the L2 cache.
inline constexpr int64_t kEncodedLeftWords = 256 << 10;
inline constexpr int64_t kEncodedRightWords = 64 << 10;
float* encoded_product_memory();

// Returns `rows` x `columns` of the matrix with contiguous rows, padded with zeros to `room`'s
// size. They are in `room` unless they can be read in place.
struct PieceRoom {
  float* data;
  int64_t rows;
  int64_t columns;
  float* spare;  // of the same size
};
MatrixView piece_of(const MatrixView& matrix, int64_t rows, int64_t columns, const PieceRoom& room);
MatrixView piece_of(const CompactMatrix& matrix, int64_t rows, int64_t columns,
                    const PieceRoom& room);

// The rest is for the sources of this folder.
void split_matmul(const Matmul& call, const MatrixView& right);
void split_matmul(const Matmul& call, const CompactMatrix& right);
void integer_matmul(const Matmul& call, const CompactMatrix& right);
void float_matmul(const Matmul& call, const MatrixView& right);
void float_matmul(const Matmul& call, const CompactMatrix& right);
Prefetcher prefetcher_of(const MatrixView& right, const ProductSize& size);
Prefetcher prefetcher_of(const CompactMatrix& right, const ProductSize& size);

// Applies the call's epilogue, if any, to a finished block of the output.
void finish_block(const Matmul& call, int64_t row, int64_t column, const ProductSize& size);

// `Right` is MatrixView or CompactMatrix.
template <typename Encoding, typename Right>
class EncodedProduct {
 public:
  EncodedProduct(const Matmul& call, const Right& right) : call_(call), source_(right) {
    const ProductSize& size = call.size;
    block_.depth = even_block(size.depth, Encoding::kBlockDepth, kDepth);
    const int64_t pieces = block_.depth / kDepth;
    const auto most = [pieces](int64_t words, int64_t piece_words) {
      return words / (pieces * piece_words) * kEncodedTile;
    };
    block_.rows =
        even_block(size.rows, most(kEncodedLeftWords, Encoding::kLeftWords), kEncodedTile);
    block_.columns = even_block(
        size.columns, std::min(kMostColumns, most(kEncodedRightWords, Encoding::kRightWords)),
        kEncodedTile);
  }

  void run() {
    for (int64_t i = 0; i < call_.size.rows; i += block_.rows) {
      for (int64_t k = 0; k < call_.size.depth; k += block_.depth) {
        pack_left(call_.left.from(i, k), size_at(i, 0, k));
        for (int64_t j = 0; j < call_.size.columns; j += block_.columns) {
          pack_right(source_.from(k, j), size_at(i, j, k));
          multiply(i, j, k);
        }
      }
    }
  }

 private:
  static constexpr int64_t kDepth = Encoding::kPieceDepth;
  static constexpr int64_t kMostColumns = 128;

  ProductSize size_at(int64_t i, int64_t j, int64_t k) const {
    return {std::min(block_.rows, call_.size.rows - i),
            std::min(block_.columns, call_.size.columns - j),
            std::min(block_.depth, call_.size.depth - k)};
  }

  // Visits the pieces in the order of the source's memory, with each one's place when packed.
  template <typename Visit>
  static void for_pieces(int64_t lines, int64_t depth, bool depth_first, const Visit& visit) {
    const int64_t strips = divide_up(lines, kEncodedTile);
    const int64_t pieces = divide_up(depth, kDepth);
    for (int64_t outer = 0; outer < (depth_first ? strips : pieces); ++outer) {
      for (int64_t inner = 0; inner < (depth_first ? pieces : strips); ++inner) {
        const int64_t strip = depth_first ? outer : inner;
        const int64_t piece = depth_first ? inner : outer;
        visit(strip * kEncodedTile, piece * kDepth, strip * pieces + piece);
      }
    }
  }

  void pack_left(const MatrixView& left, const ProductSize& size) {
    const PieceRoom room{room_.data(), kEncodedTile, kDepth, nullptr};
    for_pieces(size.rows, size.depth, left.column_stride == 1,
               [&](int64_t i, int64_t k, int64_t place) {
                 Encoding::pack_left(piece_of(left.from(i, k), size.rows - i, size.depth - k, room),
                                     left_ + place * Encoding::kLeftWords);
               });
  }

  static bool is_transposed(const MatrixView& right) { return right.column_stride != 1; }
  static bool is_transposed(const CompactMatrix& right) { return right.transposed; }

  void pack_right(const Right& right, const ProductSize& size) {
    const PieceRoom room{room_.data(), kDepth, kEncodedTile, spare_.data()};
    for_pieces(
        size.columns, size.depth, is_transposed(right), [&](int64_t j, int64_t k, int64_t place) {
          Encoding::pack_right(piece_of(right.from(k, j), size.depth - k, size.columns - j, room),
                               right_ + place * Encoding::kRightWords);
        });
  }

  Prefetcher block_after(int64_t i, int64_t j, int64_t k) const {
    j += block_.columns;
    if (j >= call_.size.columns) {
      j = 0;
      k += block_.depth;
    }
    if (k >= call_.size.depth) {
      k = 0;
      i += block_.rows;
    }
    return i < call_.size.rows ? prefetcher_of(source_.from(k, j), size_at(i, j, k)) : Prefetcher();
  }

  void multiply(int64_t row, int64_t column, int64_t k) {
    const ProductSize size = size_at(row, column, k);
    const ProductOutput output =
        (k == 0 ? call_.output : call_.output.accumulating()).from(row, column);
    const int64_t pieces = divide_up(size.depth, kDepth);
    const int64_t rows_per_piece = divide_up(kEncodedTile, pieces);
    Prefetcher next = block_after(row, column, k);
    next.spread_over(divide_up(size.rows, kEncodedTile) * divide_up(size.columns, kEncodedTile) *
                     pieces);
    for (int64_t i = 0; i < size.rows; i += kEncodedTile) {
      const int64_t rows = std::min(kEncodedTile, size.rows - i);
      for (int64_t j = 0; j < size.columns; j += kEncodedTile) {
        const ProductSize tile{rows, std::min(kEncodedTile, size.columns - j), size.depth};
        const ProductOutput to = output.from(i, j);
        int64_t fetched = 0;
        const auto prefetch = [&]() __attribute__((always_inline)) {
          for (const int64_t end = std::min(rows, fetched + rows_per_piece); fetched < end;
               ++fetched) {
            __builtin_prefetch(to.out + fetched * to.stride, 1, 2);
            __builtin_prefetch(to.out + fetched * to.stride + kEncodedTile - 1, 1, 2);
          }
          if (!next.is_done()) {
            next.burst();
          }
        };
        Encoding::multiply(left_ + i / kEncodedTile * pieces * Encoding::kLeftWords,
                           right_ + j / kEncodedTile * pieces * Encoding::kRightWords, pieces,
                           sums_.data(), prefetch);
        if (has_nan()) {
          float_matmul({tile, call_.left.from(row + i, k), {}, to}, source_.from(k, column + j));
        } else {
          write(tile, to);
        }
      }
      if (k + size.depth == call_.size.depth) {
        finish_block(call_, row + i, column, {rows, size.columns});
      }
    }
  }

  bool has_nan() const {
    std::array<Vector, 4> totals{};
    for (std::size_t i = 0; i < sums_.size(); i += totals.size() * kLanes) {
      for (std::size_t t = 0; t < totals.size(); ++t) {
        totals[t] += load(sums_.data() + i + t * kLanes);
      }
    }
    return has_nan_lane(totals[0] + totals[1] + totals[2] + totals[3]);
  }

  void write(const ProductSize& tile, const ProductOutput& output) const {
    const auto write_rows = [&](int64_t columns, bool adds) __attribute__((always_inline)) {
      for (int64_t i = 0; i < tile.rows; ++i) {
        for (int64_t j = 0; j < columns; j += kLanes) {
          const Vector sum = load(sums_.data() + i * kEncodedTile + j);
          store(output.out + i * output.stride + j,
                adds ? sum + load(output.addend + i * output.addend_stride + j, columns - j) : sum,
                columns - j);
        }
      }
    };
    if (tile.columns < kEncodedTile) {
      write_rows(tile.columns, output.addend != nullptr);
    } else if (output.addend != nullptr) {
      write_rows(kEncodedTile, true);
    } else {
      write_rows(kEncodedTile, false);
    }
  }

  // Not initialized: a small product would spend its time on that.
  alignas(64) std::array<float, kEncodedTile * kDepth> room_;
  alignas(64) std::array<float, kEncodedTile * kDepth> spare_;
  alignas(64) std::array<float, kEncodedTile * kEncodedTile> sums_;
  const Matmul& call_;
  Right source_;
  ProductSize block_;
  float* left_ = encoded_product_memory();
  float* right_ = left_ + kEncodedLeftWords;
};

}  // namespace millrace::kernels::MILLRACE_TARGET
