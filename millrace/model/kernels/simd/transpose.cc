#include "millrace/model/kernels/simd/transpose.h"

#include <array>

#include "millrace/model/kernels/convolution.h"

namespace millrace::kernels::MILLRACE_TARGET {
namespace {

// Shuffles within groups of four lanes are the cheap ones, so 4 x 4 blocks are transposed side by
// side.
constexpr int64_t kQuad = 4;
using Quad [[gnu::aligned(4)]] = float __attribute__((vector_size(16)));
using SourceRows = std::array<const float*, kLanes>;

// Four elements each of rows `first`, `first` + 4, and so on.
Vector load_quads(const SourceRows& rows, int64_t first, int64_t column) {
  const auto quad = [&](int64_t q) {
    return *reinterpret_cast<const Quad*>(rows[first + kQuad * q] + column);
  };
#if defined(__AVX512F__)
  return _mm512_insertf32x8(_mm512_castps256_ps512(_mm256_set_m128(quad(1), quad(0))),
                            _mm256_set_m128(quad(3), quad(2)), 1);
#elif defined(__AVX2__)
  return _mm256_set_m128(quad(1), quad(0));
#else
  return quad(0);
#endif
}

template <int kLane, int... kPattern>
constexpr int kSourceLane =
    static_cast<int>(std::array{kPattern % 4 + kPattern / 4 * kLanes...}[kLane % 4]) + kLane / 4 *
                                                                                           4;

// In each group of four lanes, those that the pattern names: 0 to 3 of `a`, 4 to 7 of `b`.
template <int... kPattern>
Vector shuffle_quads(Vector a, Vector b) {
  return [&]<int... kLane>(std::integer_sequence<int, kLane...>) {
    return __builtin_shufflevector(a, b, kSourceLane<kLane, kPattern...>...);
  }
  (std::make_integer_sequence<int, kLanes>());
}

[[gnu::always_inline]] inline std::array<Vector, kQuad> load_columns(const SourceRows& rows,
                                                                     int64_t column) {
  const Vector a = load_quads(rows, 0, column);
  const Vector b = load_quads(rows, 1, column);
  const Vector c = load_quads(rows, 2, column);
  const Vector d = load_quads(rows, 3, column);
  const Vector low_ab = shuffle_quads<0, 4, 1, 5>(a, b);
  const Vector high_ab = shuffle_quads<2, 6, 3, 7>(a, b);
  const Vector low_cd = shuffle_quads<0, 4, 1, 5>(c, d);
  const Vector high_cd = shuffle_quads<2, 6, 3, 7>(c, d);
  return {shuffle_quads<0, 1, 4, 5>(low_ab, low_cd), shuffle_quads<2, 3, 6, 7>(low_ab, low_cd),
          shuffle_quads<0, 1, 4, 5>(high_ab, high_cd), shuffle_quads<2, 3, 6, 7>(high_ab, high_cd)};
}

// Writes `lanes` elements to each of `columns` rows.
template <bool kAdds, bool kWhole>
void transpose_strip(const SourceRows& rows, int64_t columns, float* to, int64_t to_stride,
                     int64_t lanes) {
  const int64_t count = kWhole ? kLanes : lanes;
  const auto write = [&](Vector value) {
    store(to, kAdds ? value + load(to, count) : value, count);
    to += to_stride;
  };
  int64_t j = 0;
  for (; j + kQuad <= columns; j += kQuad) {
    const auto [a, b, c, d] = load_columns(rows, j);
    write(a);
    write(b);
    write(c);
    write(d);
  }
  if (j < columns && j > 0) {
    const std::array<Vector, kQuad> last = load_columns(rows, columns - kQuad);
    for (; j < columns; ++j) {
      write(last[j + kQuad - columns]);
    }
  }
  for (; j < columns; ++j) {
    Vector value{};
    for (int64_t i = 0; i < kLanes; ++i) {
      value[i] = rows[i][j];
    }
    write(value);
  }
}

}  // namespace

void transpose(const float* from, int64_t from_stride, int64_t rows, int64_t columns, float* to,
               int64_t to_stride, Write write) {
  for (int64_t first = 0; first < rows; first += kLanes) {
    if (write == Write::kExact && rows >= kLanes) {
      first = std::min(first, rows - kLanes);  // the last strip overlaps the one before
    }
    SourceRows source;
    for (int64_t i = 0; i < kLanes; ++i) {
      source[i] = from + std::min(first + i, rows - 1) * from_stride;
    }
    const bool whole = write == Write::kWholeVectors || first + kLanes <= rows;
    const auto strip = write == Write::kAdd
                           ? (whole ? &transpose_strip<true, true> : &transpose_strip<true, false>)
                       : whole ? &transpose_strip<false, true>
                               : &transpose_strip<false, false>;
    strip(source, columns, to + first, to_stride, rows - first);
  }
}

void transpose_image(const float* from, int64_t rows, int64_t columns, float* to) {
  constexpr int64_t kColumnsAtOnce = 64;  // so that a line of the result is filled while cached
  for (int64_t j = 0; j < columns; j += kColumnsAtOnce) {
    transpose(from + j, columns, rows, std::min(kColumnsAtOnce, columns - j), to + j * rows, rows,
              Write::kExact);
  }
}

void copy_rows(const float* from, int64_t from_stride, int64_t rows, int64_t columns, float* to,
               int64_t to_stride) {
  if (from_stride == columns && to_stride == columns) {
    std::copy_n(from, rows * columns, to);
    return;
  }
  for (int64_t i = 0; i < rows; ++i, from += from_stride, to += to_stride) {
    for (int64_t j = 0; j < columns; j += kLanes) {
      store(to + j, load(from + j, columns - j), columns - j);
    }
  }
}

void copy_into_rows(const MatrixView& from, int64_t rows, int64_t columns, float* to,
                    int64_t to_stride) {
  if (from.column_stride == 1) {
    copy_rows(from.data, from.row_stride, rows, columns, to, to_stride);
  } else if (from.row_stride == 1) {
    transpose(from.data, from.column_stride, columns, rows, to, to_stride, Write::kExact);
  } else {
    for (int64_t i = 0; i < rows; ++i) {
      for (int64_t j = 0; j < columns; ++j) {
        to[i * to_stride + j] = *from.from(i, j).data;
      }
    }
  }
}

void copy_matrix(const MatrixView& from, int64_t rows, int64_t columns, float* to,
                 int64_t to_stride) {
  if (from.column_stride != 1 && from.row_stride == 1) {
    transpose(from.data, from.column_stride, columns, rows, to, to_stride, Write::kWholeVectors);
    return;
  }
  for (int64_t i = 0; i < rows; ++i, to += to_stride) {
    const float* row = from.data + i * from.row_stride;
    if (from.column_stride == 1) {
      for (int64_t j = 0; j < columns; j += kLanes) {
        store(to + j, load(row + j, columns - j));
      }
    } else {
      for (int64_t j = 0; j < round_up(columns, kLanes); ++j) {
        to[j] = j < columns ? row[j * from.column_stride] : 0;
      }
    }
  }
}

}  // namespace millrace::kernels::MILLRACE_TARGET
