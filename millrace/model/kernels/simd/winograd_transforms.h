// The transforms of Winograd's minimal filtering on 6 x 6 tiles (Lavin and Gray, "Fast Algorithms
// for Convolutional Neural Networks", CVPR 2016). With m + r = 7, the correlation of an input tile
// d with r x r weights g, and the weights' gradient, are
//
//   y = fold<m>(evaluate<r>(g) * interpolate(d))     dg = fold<r>(evaluate<m>(dy) * interpolate(d))
//
// The points are 0, +-kNear, +-kFar and infinity. These lose fewer digits than the usual 1 and 2.
#pragma once

#include <array>

#include "millrace/model/kernels/simd/vector.h"

namespace millrace::kernels::MILLRACE_TARGET::winograd {

inline constexpr int kSide = 6;
inline constexpr int kElements = kSide * kSide;
inline constexpr float kNear = 0.625F;
inline constexpr float kFar = 1.5F;

template <int kCount>
using Line = std::array<Vector, kCount>;

// The transpose of Lagrange interpolation at the points.
struct Interpolate {
  static constexpr int kFrom = kSide;
  static constexpr int kTo = kSide;
  [[gnu::always_inline]] static Line<kTo> apply(const Line<kFrom>& d) {
    constexpr float kNear2 = kNear * kNear;
    constexpr float kFar2 = kFar * kFar;
    constexpr float kProduct = kNear2 * kFar2;
    constexpr float kNearScale = 1 / (2 * kNear2 * (kNear2 - kFar2));
    constexpr float kFarScale = 1 / (2 * kFar2 * (kFar2 - kNear2));
    const Vector near_even = (d[4] - kFar2 * d[2]) * kNearScale;
    const Vector near_odd = d[3] - kFar2 * d[1];
    const Vector far_even = (d[4] - kNear2 * d[2]) * kFarScale;
    const Vector far_odd = d[3] - kNear2 * d[1];
    return {d[0] + (d[4] - (kNear2 + kFar2) * d[2]) * (1 / kProduct),
            near_even + (kNear * kNearScale) * near_odd,
            near_even - (kNear * kNearScale) * near_odd,
            far_even + (kFar * kFarScale) * far_odd,
            far_even - (kFar * kFarScale) * far_odd,
            kProduct * d[1] + (d[5] - (kNear2 + kFar2) * d[3])};
  }
};

constexpr float power(float base, int exponent) {
  return exponent == 0 ? 1 : base * power(base, exponent - 1);
}

// The values of the polynomial with these coefficients.
template <int kCount>
struct Evaluate {
  static constexpr int kFrom = kCount;
  static constexpr int kTo = kSide;
  [[gnu::always_inline]] static Line<kTo> apply(const Line<kFrom>& c) {
    Line<2> near = {c[0], c[1]};  // the even terms, and the odd ones over x
    Line<2> far = near;
#pragma GCC unroll 4
    for (int i = 2; i < kCount; ++i) {
      near[i % 2] += power(kNear, i / 2 * 2) * c[i];
      far[i % 2] += power(kFar, i / 2 * 2) * c[i];
    }
    return {c[0],
            near[0] + kNear * near[1],
            near[0] - kNear * near[1],
            far[0] + kFar * far[1],
            far[0] - kFar * far[1],
            c[kCount - 1]};
  }
};

// The transpose of Evaluate.
template <int kCount>
struct Fold {
  static constexpr int kFrom = kSide;
  static constexpr int kTo = kCount;
  [[gnu::always_inline]] static Line<kTo> apply(const Line<kFrom>& v) {
    const Line<2> near = {v[1] + v[2], v[1] - v[2]};
    const Line<2> far = {v[3] + v[4], v[3] - v[4]};
    Line<kTo> result;
#pragma GCC unroll 6
    for (int i = 0; i < kCount; ++i) {
      result[i] = power(kNear, i) * near[i % 2] + power(kFar, i) * far[i % 2];
    }
    result[0] += v[0];
    result[kCount - 1] += v[kSide - 1];
    return result;
  }
};

// Applies a transform to the columns and then the rows of a square. `read(i)` and `write(i, value)`
// number its elements row by row.
template <typename Transform, typename Read, typename Write>
[[gnu::always_inline]] inline void transform_square(const Read& read, const Write& write) {
  constexpr int kFrom = Transform::kFrom;
  constexpr int kTo = Transform::kTo;
  std::array<Line<kFrom>, kTo> rows;
#pragma GCC unroll 6
  for (int x = 0; x < kFrom; ++x) {
    Line<kFrom> column;
#pragma GCC unroll 6
    for (int y = 0; y < kFrom; ++y) {
      column[y] = read(y * kFrom + x);
    }
    const Line<kTo> result = Transform::apply(column);
#pragma GCC unroll 6
    for (int y = 0; y < kTo; ++y) {
      rows[y][x] = result[y];
    }
  }
#pragma GCC unroll 6
  for (int y = 0; y < kTo; ++y) {
    const Line<kTo> result = Transform::apply(rows[y]);
#pragma GCC unroll 6
    for (int x = 0; x < kTo; ++x) {
      write(y * kTo + x, result[x]);
    }
  }
}

}  // namespace millrace::kernels::MILLRACE_TARGET::winograd
