#include "millrace/kernels/simd/tile.h"

#include <array>

#include "millrace/kernels/simd/transpose.h"

namespace millrace::kernels::MILLRACE_TARGET {
namespace {

constexpr int64_t kAccumulators = kLanes == 16 ? 24 : 12;
constexpr int64_t kStepsPerPrefetch = 8;

const float* row_start(const MatrixView& left, int64_t i) {
  return left.data + i * left.row_stride;
}
const float* row_start(const GatheredMatrix& left, int64_t i) {
  return left.data + left.row_offsets[i];
}
int64_t column_offset(const MatrixView& left, int64_t k) { return k * left.column_stride; }
int64_t column_offset(const GatheredMatrix& left, int64_t k) { return left.column_offsets[k]; }

template <int kRows, int kVectors>
using Sums = Vector[kRows][kVectors];

template <int kRows, int kVectors>
[[gnu::always_inline]] inline void write_tile(const Sums<kRows, kVectors>& sums,
                                              const ProductOutput& output, int64_t columns) {
  const auto write = [&](auto adds, int64_t count) __attribute__((always_inline)) {
    float* out = output.out;
    const float* addend = output.addend;
#pragma GCC unroll 6
    for (int i = 0; i < kRows; ++i) {
#pragma GCC unroll 4
      for (int v = 0; v < kVectors; ++v) {
        const int64_t lanes = v + 1 < kVectors ? kLanes : count;
        Vector value = sums[i][v];
        if constexpr (adds) {
          value += load(addend + i * output.addend_stride + v * kLanes, lanes);
        }
        store(out + i * output.stride + v * kLanes, value, lanes);
      }
    }
  };
  const int64_t last = columns - (kVectors - 1) * kLanes;
  if (output.addend == nullptr) {
    last == kLanes ? write(std::false_type(), kLanes) : write(std::false_type(), last);
  } else {
    last == kLanes ? write(std::true_type(), kLanes) : write(std::true_type(), last);
  }
}

template <int kRows, int kVectors, typename Left>
[[gnu::always_inline]] inline void multiply_tile(const Left left, const float* panel,
                                                 int64_t panel_row_stride, int64_t depth,
                                                 const ProductOutput& output, int64_t columns,
                                                 Prefetcher& prefetcher) {
  Sums<kRows, kVectors> sums = {};
  const float* rows[kRows];
#pragma GCC unroll 6
  for (int i = 0; i < kRows; ++i) {
    rows[i] = row_start(left, i);
    __builtin_prefetch(output.out + i * output.stride, 1);
    __builtin_prefetch(output.out + i * output.stride + columns - 1, 1);
  }
  const auto step = [&](int64_t k) __attribute__((always_inline)) {
    const int64_t offset = column_offset(left, k);
    Vector right[kVectors];
#pragma GCC unroll 4
    for (int v = 0; v < kVectors; ++v) {
      right[v] = load(panel + v * kLanes);
    }
    panel += panel_row_stride;
#pragma GCC unroll 6
    for (int i = 0; i < kRows; ++i) {
      const Vector factor = broadcast(rows[i][offset]);
#pragma GCC unroll 4
      for (int v = 0; v < kVectors; ++v) {
        sums[i][v] += factor * right[v];
      }
    }
  };
  int64_t k = 0;
  for (; k + kStepsPerPrefetch <= depth && prefetcher.step(); k += kStepsPerPrefetch) {
#pragma GCC unroll 2
    for (int64_t s = 0; s < kStepsPerPrefetch; ++s) {
      step(k + s);
    }
  }
#pragma GCC unroll 2
  for (; k < depth; ++k) {
    step(k);
  }
  write_tile<kRows, kVectors>(sums, output, columns);
}

// One tile in each of `panels` panels, all `size.columns` wide.
template <typename Left>
using TileRow = void (*)(const ProductSize& size, int64_t panels, const Left& left,
                         const Panels& right, ProductOutput output, Prefetcher& prefetcher);

template <int kRows, int kVectors, typename Left>
void multiply_tile_row(const ProductSize& size, int64_t panels, const Left& left,
                       const Panels& right, ProductOutput output, Prefetcher& prefetcher) {
  if constexpr (kRows * kVectors <= kAccumulators) {
    for (int64_t p = 0; p < panels; ++p) {
      multiply_tile<kRows, kVectors>(left, right.data + p * right.panel_stride, right.row_stride,
                                     size.depth, output.from(0, p * size.columns), size.columns,
                                     prefetcher);
    }
  }
}

template <typename Left, int... kShape>
constexpr auto tile_rows_by_shape(std::integer_sequence<int, kShape...> /*shapes*/) {
  return std::array<TileRow<Left>, sizeof...(kShape)>{
      &multiply_tile_row<kShape % kTileRows + 1, kShape / kTileRows + 1, Left>...};
}

template <typename Left>
TileRow<Left> tile_row_for(int64_t rows, int64_t columns) {
  static constexpr auto kByShape =
      tile_rows_by_shape<Left>(std::make_integer_sequence<int, kTileRows * kMaxTileVectors>());
  return kByShape[(columns - 1) / kLanes * kTileRows + rows - 1];
}

}  // namespace

Panels pack_panels(const MatrixView& matrix, int64_t depth, int64_t columns, float* to,
                   int64_t width) {
  // Contiguous rows are read a few at a time, so that the reads are sequential.
  const int64_t rows_at_once = matrix.column_stride == 1 ? 8 : depth;
  for (int64_t k = 0; k < depth; k += rows_at_once) {
    for (int64_t j = 0; j < columns; j += width) {
      copy_matrix(matrix.from(k, j), std::min(rows_at_once, depth - k),
                  std::min(width, columns - j), to + j * depth + k * width, width);
    }
  }
  return {to, width, depth * width, width};
}

Prefetcher::Prefetcher(const MatrixView& matrix, int64_t rows, int64_t columns)
    : run_(matrix.data) {
  if (matrix.column_stride == 1) {
    length_ = columns;
    stride_ = matrix.row_stride;
    runs_ = rows;
  } else if (matrix.row_stride == 1) {
    length_ = rows;
    stride_ = matrix.column_stride;
    runs_ = columns;
  }
}

int64_t next_tile_rows(int64_t remaining, int64_t most, int64_t panel_width) {
  most = std::min({most, kTileRows, panel_width > kPanelColumns ? kAccumulators / 3 : kTileRows});
  return remaining <= most ? remaining : remaining < 2 * most ? (remaining + 1) / 2 : most;
}

template <typename Left>
void multiply_block(const ProductSize& size, const Left& left, const Panels& right,
                    const ProductOutput& output, Prefetcher* prefetcher) {
  Prefetcher idle;
  Prefetcher& ahead = prefetcher == nullptr ? idle : *prefetcher;
  const int64_t whole = size.columns / right.width;
  const int64_t rest = size.columns - whole * right.width;
  Panels last = right;
  last.data += rest > 0 ? whole * right.panel_stride : 0;
  for (int64_t i = 0, rows = 0; i < size.rows; i += rows) {
    rows = next_tile_rows(size.rows - i, kTileRows, right.width);
    if (whole > 0) {
      tile_row_for<Left>(rows, right.width)({rows, right.width, size.depth}, whole, left.from(i, 0),
                                            right, output.from(i, 0), ahead);
    }
    if (rest > 0) {
      tile_row_for<Left>(rows, rest)({rows, rest, size.depth}, 1, left.from(i, 0), last,
                                     output.from(i, size.columns - rest), ahead);
    }
  }
}

template void multiply_block(const ProductSize&, const MatrixView&, const Panels&,
                             const ProductOutput&, Prefetcher*);
template void multiply_block(const ProductSize&, const GatheredMatrix&, const Panels&,
                             const ProductOutput&, Prefetcher*);

}  // namespace millrace::kernels::MILLRACE_TARGET
