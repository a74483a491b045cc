#include "millrace/model/kernels/simd/tile.h"

#include <array>

#include "millrace/model/kernels/simd/transpose.h"

namespace millrace::kernels::MILLRACE_TARGET {
namespace {

constexpr int64_t kAccumulators = kLanes == 16 ? 24 : 12;
constexpr int kUnrolledSteps = 4;

// Keeps the compiler from deriving a variable of its own for each address in an unrolled loop.
// They would not fit the registers.
template <typename T>
[[gnu::always_inline]] inline void hide_from_optimizer(T& value) {
  T copy = value;
  asm volatile("" : "+r"(copy));
  value = copy;
}

// A cursor reads a tile's left operand: at(i, s) is the element of row i, s steps ahead (0 without
// kLooksAhead). There is one per layout, because every instruction that computes an address delays
// a multiplication.
template <int kRows>
struct InterleavedCursor {
  static constexpr bool kLooksAhead = true;
  const float* data;

  explicit InterleavedCursor(const MatrixView& left) : data(left.data) {}
  float at(int i, int s) const { return data[s * kRows + i]; }
  void advance(int steps) { data += steps * kRows; }
};

template <int kRows, bool kContiguousRows>
struct StridedCursor {
  static constexpr bool kLooksAhead = kContiguousRows;
  const float* rows[kRows];
  int64_t stride;
  int64_t offset = 0;

  explicit StridedCursor(const MatrixView& left)
      : stride(kContiguousRows ? 1 : left.column_stride) {
    for (int i = 0; i < kRows; ++i) {
      rows[i] = left.data + i * left.row_stride;
      hide_from_optimizer(rows[i]);
    }
  }
  float at(int i, int s) const { return rows[i][offset + s]; }
  void advance(int steps) {
    offset += steps * stride;
    hide_from_optimizer(offset);
  }
};

template <int kRows>
struct GatheringCursor {
  static constexpr bool kLooksAhead = true;
  const float* rows[kRows];
  const int64_t* offsets;

  explicit GatheringCursor(const GatheredMatrix& left) : offsets(left.column_offsets) {
    for (int i = 0; i < kRows; ++i) {
      rows[i] = left.data + left.row_offsets[i];
    }
  }
  float at(int i, int s) const { return rows[i][offsets[s]]; }
  void advance(int steps) { offsets += steps; }
};

// In an unrolled loop, GCC would reorder these and move the sums between registers.
[[gnu::always_inline]] inline Vector multiply_add_in_place(Vector sum, Vector a, Vector b) {
#if defined(__AVX2__)
  asm volatile("vfmadd231ps %2, %1, %0" : "+v"(sum) : "v"(a), "v"(b));
  return sum;
#else
  return sum + a * b;
#endif
}

template <int kRows, int kVectors>
using Sums = Vector[kRows][kVectors];

[[gnu::noinline]] void write_partial_tile(const Vector* sums, int64_t rows, int64_t columns,
                                          const ProductOutput& output) {
  for (int64_t i = 0; i < rows; ++i) {
    for (int64_t j = 0; j < columns; j += kLanes, ++sums) {
      const ProductOutput to = output.from(i, j);
      const int64_t count = columns - j;
      store(to.out, to.addend == nullptr ? *sums : *sums + load(to.addend, count), count);
    }
  }
}

template <int kRows, int kVectors>
[[gnu::always_inline]] inline void write_tile(const Sums<kRows, kVectors>& sums,
                                              const ProductOutput& output, int64_t columns) {
  const auto for_each_sum = [](auto visit) __attribute__((always_inline)) {
#pragma GCC unroll 6
    for (int i = 0; i < kRows; ++i) {
#pragma GCC unroll 4
      for (int v = 0; v < kVectors; ++v) {
        visit(i, v);
      }
    }
  };
  if (columns < kVectors * kLanes) {
    Vector copy[kRows * kVectors];
    for_each_sum([&](int i, int v) { copy[i * kVectors + v] = sums[i][v]; });
    write_partial_tile(copy, kRows, columns, output);
  } else if (output.addend == nullptr) {
    for_each_sum(
        [&](int i, int v) { store(output.out + i * output.stride + v * kLanes, sums[i][v]); });
  } else {
    for_each_sum([&](int i, int v) {
      store(output.out + i * output.stride + v * kLanes,
            sums[i][v] + load(output.addend + i * output.addend_stride + v * kLanes));
    });
  }
}

// kPacked: the panel's rows follow each other without gaps. Inlined into the loop over the panels,
// this would keep dozens of addresses on the stack.
template <int kRows, int kVectors, typename Cursor, bool kPacked, typename Left>
[[gnu::noinline, gnu::flatten]] void multiply_tile(const ProductSize& size, const Left& left,
                                                   const float* panel, int64_t panel_row_stride,
                                                   const ProductOutput& output,
                                                   Prefetcher& prefetcher) {
  Sums<kRows, kVectors> sums = {};
  Cursor cursor{left};
#pragma GCC unroll 6
  for (int i = 0; i < kRows; ++i) {
    __builtin_prefetch(output.out + i * output.stride, 1);
    __builtin_prefetch(output.out + i * output.stride + kVectors * kLanes - 1, 1);
  }
  const auto step = [&](int s) __attribute__((always_inline)) {
    Vector right[kVectors];
#pragma GCC unroll 4
    for (int v = 0; v < kVectors; ++v) {
      right[v] = load(panel + v * kLanes);
    }
    panel += kPacked ? kVectors * kLanes : panel_row_stride;
    if constexpr (!kPacked) {
      hide_from_optimizer(panel);
    }
#pragma GCC unroll 6
    for (int i = 0; i < kRows; ++i) {
      const Vector factor = broadcast(cursor.at(i, s));
#pragma GCC unroll 4
      for (int v = 0; v < kVectors; ++v) {
        sums[i][v] = multiply_add_in_place(sums[i][v], factor, right[v]);
      }
    }
  };
  constexpr int kStepsPerAdvance = Cursor::kLooksAhead ? kUnrolledSteps : 1;
  int64_t remaining = size.depth;
  while (remaining >= kUnrolledSteps) {
    int64_t groups = remaining / kUnrolledSteps;
    bool is_done = prefetcher.is_done();
    hide_from_optimizer(is_done);  // one copy of the loop below
    if (!is_done) {
      prefetcher.burst();
      groups = std::min(groups, Prefetcher::kStepsPerBurst / kUnrolledSteps);
    }
    remaining -= groups * kUnrolledSteps;
#pragma GCC unroll 1
    for (; groups > 0; --groups) {
#pragma GCC unroll 4
      for (int s = 0; s < kUnrolledSteps; ++s) {
        step(s % kStepsPerAdvance);
        if ((s + 1) % kStepsPerAdvance == 0) {
          cursor.advance(kStepsPerAdvance);
        }
      }
    }
  }
#pragma GCC unroll 1
  for (; remaining > 0; --remaining) {
    step(0);
    cursor.advance(1);
  }
  write_tile<kRows, kVectors>(sums, output, size.columns);
}

template <int kRows, int kVectors>
auto tile_for(const MatrixView& left, bool packed) {
  if (left.column_stride == 1) {
    return packed ? &multiply_tile<kRows, kVectors, StridedCursor<kRows, true>, true, MatrixView>
                  : &multiply_tile<kRows, kVectors, StridedCursor<kRows, true>, false, MatrixView>;
  }
  return packed && left.row_stride == 1 && left.column_stride == kRows
             ? &multiply_tile<kRows, kVectors, InterleavedCursor<kRows>, true, MatrixView>
             : &multiply_tile<kRows, kVectors, StridedCursor<kRows, false>, false, MatrixView>;
}

template <int kRows, int kVectors>
auto tile_for(const GatheredMatrix& /*left*/, bool /*packed*/) {
  return &multiply_tile<kRows, kVectors, GatheringCursor<kRows>, false, GatheredMatrix>;
}

// One tile in each of `panels` panels, all `size.columns` wide.
template <typename Left>
using TileRow = void (*)(const ProductSize& size, int64_t panels, const Left& left,
                         const Panels& right, ProductOutput output, Prefetcher& prefetcher);

template <int kRows, int kVectors, typename Left>
void multiply_tile_row(const ProductSize& size, int64_t panels, const Left& left,
                       const Panels& right, ProductOutput output, Prefetcher& prefetcher) {
  if constexpr (kRows * kVectors <= kAccumulators) {
    const auto tile = tile_for<kRows, kVectors>(left, right.row_stride == kVectors * kLanes);
    for (int64_t p = 0; p < panels; ++p) {
      tile(size, left, right.data + p * right.panel_stride, right.row_stride, output, prefetcher);
      output = output.from(0, size.columns);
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
  constexpr int64_t kRowsAtOnce = 4;
  const int64_t rows_at_once = matrix.column_stride == 1 ? kRowsAtOnce : depth;
  for (int64_t k = 0; k < depth; k += rows_at_once) {
    int64_t j = 0;
    if (matrix.column_stride == 1 && width == kPanelColumns && k + kRowsAtOnce <= depth) {
      for (; j + kPanelColumns <= columns; j += kPanelColumns) {
        for (int64_t i = 0; i < kRowsAtOnce; ++i) {
          for (int64_t v = 0; v < kPanelColumns; v += kLanes) {
            store(to + j * depth + (k + i) * kPanelColumns + v,
                  load(matrix.data + (k + i) * matrix.row_stride + j + v));
          }
        }
      }
    }
    for (; j < columns; j += width) {
      copy_matrix(matrix.from(k, j), std::min(rows_at_once, depth - k),
                  std::min(width, columns - j), to + j * depth + k * width, width);
    }
  }
  return {to, width, depth * width, width};
}

Prefetcher::Prefetcher(const MatrixView& matrix, int64_t rows, int64_t columns) {
  constexpr int64_t kBytes = sizeof(float);
  const auto* first = reinterpret_cast<const uint8_t*>(matrix.data);
  if (matrix.column_stride == 1) {
    *this = {first, kBytes * columns, kBytes * matrix.row_stride, rows};
  } else if (matrix.row_stride == 1) {
    *this = {first, kBytes * rows, kBytes * matrix.column_stride, columns};
  }
}

Prefetcher::Prefetcher(const uint8_t* first, int64_t run_bytes, int64_t stride_bytes, int64_t runs)
    : run_(first),
      length_(run_bytes + static_cast<int64_t>(reinterpret_cast<uintptr_t>(first) % kLineBytes)),
      stride_(stride_bytes),
      runs_(runs) {}

void Prefetcher::spread_over(int64_t bursts) {
  constexpr int64_t kFewestLines = 4;
  constexpr int64_t kMostLines = 24;  // a core cannot wait for more at once
  burst_lines_ = std::clamp(divide_up(runs_ * divide_up(length_, kLineBytes), bursts), kFewestLines,
                            kMostLines);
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
