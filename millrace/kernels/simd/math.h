// Elementary functions on vectors. NaN stays NaN.
#pragma once

#include "millrace/kernels/simd/vector.h"

namespace millrace::kernels::MILLRACE_TARGET {

namespace math {

// x = n ln 2 + r with |r| <= ln 2 / 2, for |x| < 88.3.
struct Reduced {
  Vector power;  // 2^n
  Vector rest;   // exp(r) - 1, by its Taylor series
};

inline Reduced reduce(Vector x) {
  constexpr float kRounder = 0x1.8p23F + 127;  // leaves the biased exponent in the lowest bits
  const Vector shifted = x * 1.44269504F + kRounder;
  const Vector n = shifted - kRounder;
  const Vector r = x - n * 0.693359375F + n * 2.12194440e-4F;
  Vector series = r * (1.0F / 5040) + 1.0F / 720;
  for (const float coefficient : {1.0F / 120, 1.0F / 24, 1.0F / 6, 0.5F}) {
    series = series * r + coefficient;
  }
  return {Vector(IntVector(shifted) << 23), series * (r * r) + r};
}

}  // namespace math

// Within 2 units in the last place. Zero below -87, and infinite above 88.3.
inline Vector exp(Vector x) {
  const auto [power, rest] = math::reduce(x);
  const Vector result = x < -87.0F ? Vector{} : power * rest + power;
  return x > 88.3F ? broadcast(__builtin_inff()) : result;
}

inline Vector sigmoid(Vector x) { return 1.0F / (1.0F + exp(-x)); }

// Keeps its relative accuracy near zero.
inline Vector tanh(Vector x) {
  const Vector limit = broadcast(10);
  const auto [power, rest] = math::reduce(2.0F * (x > limit ? limit : maximum(-limit, x)));
  const Vector exp_minus_one = power * rest + (power - 1.0F);
  return exp_minus_one / (exp_minus_one + 2.0F);
}

}  // namespace millrace::kernels::MILLRACE_TARGET
