#include "millrace/planning/rule/internal/low_rank.h"

#include <algorithm>
#include <array>
#include <cmath>
#include <cstddef>
#include <numeric>

#include "millrace/planning/rule/arithmetic.h"

namespace millrace::internal {
namespace {

// A column is dependent if less than this fraction of its length is orthogonal to the earlier ones.
constexpr double kDependentFraction = 1e-4;

// Several partial sums let the compiler vectorize the loop without reordering it.
template <class Sum, class T>
Sum dot_in_lanes(const T* a, const T* b, int64_t count) {
  constexpr int64_t kLanes = 16;
  std::array<Sum, kLanes> sums{};
  int64_t i = 0;
  for (; i + kLanes <= count; i += kLanes) {
    for (int64_t lane = 0; lane < kLanes; ++lane) {
      sums[static_cast<std::size_t>(lane)] +=
          static_cast<Sum>(a[i + lane]) * static_cast<Sum>(b[i + lane]);
    }
  }
  for (; i < count; ++i) {
    sums[0] += static_cast<Sum>(a[i]) * static_cast<Sum>(b[i]);
  }
  return std::accumulate(sums.begin(), sums.end(), Sum{0});
}

template <class T>
double column_length(const T* column, int64_t count) {
  return std::sqrt(dot_in_lanes<double>(column, column, count));
}

template <class T>
void divide_column(T* column, int64_t count, double divisor) {
  for (int64_t i = 0; i < count; ++i) {
    column[i] = static_cast<T>(column[i] / divisor);
  }
}

template <class T>
void add_multiple(T* to, T factor, const T* from, int64_t count) {
  for (int64_t i = 0; i < count; ++i) {
    to[i] += factor * from[i];
  }
}

// Calls body(row of M, element of P, column of Q) for every row of M and column of the factors.
template <class Body>
void for_rows_and_factors(const LowRankLayout& layout, const Vector& m, const Vector& p,
                          const Vector& q, const Body& body) {
  visit(m, [&](auto values) {
    using T = typename decltype(values)::element_type;
    const auto [offset, rows, columns] = layout.matrix;
    T* const left = static_cast<T*>(p.data) + layout.p_offset;
    T* const right = static_cast<T*>(q.data) + layout.q_offset;
    for (int64_t row = 0; row < rows; ++row) {
      for (int64_t k = 0; k < layout.rank; ++k) {
        body(values.data() + offset + row * columns, left[k * rows + row], right + k * columns);
      }
    }
  });
}

}  // namespace

void normalize_q(const LowRankLayout& layout, Vector& q, const RandomKey& key) {
  visit(q, [&](auto values) {
    using T = typename decltype(values)::element_type;
    const int64_t count = layout.matrix.columns;
    for (int64_t k = 0; k < layout.rank; ++k) {
      T* const column = values.data() + layout.q_offset + k * count;
      if (column_length(column, count) == 0) {
        const RandomKey draws = key.with(static_cast<uint64_t>(k));
        for (int64_t i = 0; i < count; ++i) {
          column[i] = static_cast<T>(draws.normal(static_cast<uint64_t>(i)));
        }
      }
      divide_column(column, count, column_length(column, count));
    }
  });
}

void orthonormalize_p(const LowRankLayout& layout, Vector& p) {
  visit(p, [&](auto values) {
    using T = typename decltype(values)::element_type;
    const int64_t count = layout.matrix.rows;
    T* const first = values.data() + layout.p_offset;
    for (T* column = first; column != first + layout.rank * count; column += count) {
      const double before = column_length(column, count);
      for (const T* earlier = first; earlier != column; earlier += count) {
        const double overlap = dot_in_lanes<double, T>(earlier, column, count);
        add_multiple(column, static_cast<T>(-overlap), earlier, count);
      }
      const double length = column_length(column, count);
      if (length <= kDependentFraction * before) {
        std::fill_n(column, count, T{0});
      } else {
        divide_column(column, count, length);
      }
    }
  });
}

void compute_p(const LowRankLayout& layout, Vector& p, const Vector& m, const Vector& q) {
  for_rows_and_factors(layout, m, p, q, [&]<class T>(const T* row, T& left, const T* right) {
    left = dot_in_lanes<T>(row, right, layout.matrix.columns);
  });
}

void compute_q(const LowRankLayout& layout, Vector& q, const Vector& m, const Vector& p) {
  visit(q, [&](auto values) {
    using T = typename decltype(values)::element_type;
    std::fill_n(values.data() + layout.q_offset, layout.rank * layout.matrix.columns, T{0});
  });
  for_rows_and_factors(layout, m, p, q, [&]<class T>(const T* row, T left, T* right) {
    add_multiple(right, left, row, layout.matrix.columns);
  });
}

void add_low_rank(const LowRankLayout& layout, Vector& m, double factor, const Vector& p,
                  const Vector& q) {
  for_rows_and_factors(layout, m, p, q, [&]<class T>(T* row, T left, const T* right) {
    add_multiple(row, static_cast<T>(factor) * left, right, layout.matrix.columns);
  });
}

}  // namespace millrace::internal
