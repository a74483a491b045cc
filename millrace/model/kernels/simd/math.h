// Elementary functions on vectors. NaN stays NaN.
#pragma once

#include "millrace/model/kernels/simd/vector.h"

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

// For x up to 88.3. Within 2 units in the last place, and zero below -87.
inline Vector exp_without_overflow(Vector x) {
  const auto [power, rest] = math::reduce(x);
  return x < -87.0F ? Vector{} : power * rest + power;
}

// Infinite above 88.3.
inline Vector exp(Vector x) {
  const Vector result = exp_without_overflow(x);
  return x > 88.3F ? broadcast(__builtin_inff()) : result;
}

// Also gives the largest finite results, and subnormal ones. Within 3 units in the last place.
inline Vector exp_of_any(Vector x) {
  const Vector shift = x > 64.0F ? broadcast(32) : x < -64.0F ? broadcast(-32) : Vector{};
  const Vector factor = x > 64.0F    ? broadcast(7.89629602e13F)
                        : x < -64.0F ? broadcast(1.26641655e-14F)
                                     : broadcast(1);
  return exp(x - shift) * factor;
}

inline Vector sigmoid(Vector x) { return 1.0F / (1.0F + exp(-x)); }

// Keeps its relative accuracy near zero.
inline Vector tanh(Vector x) {
  const Vector limit = broadcast(10);
  const auto [power, rest] = math::reduce(2.0F * (x > limit ? limit : maximum(-limit, x)));
  const Vector exp_minus_one = power * rest + (power - 1.0F);
  return exp_minus_one / (exp_minus_one + 2.0F);
}

struct NormalDistribution {
  Vector below;  // the probability of a smaller value
  Vector density;
};

// Abramowitz and Stegun, Handbook of Mathematical Functions, formula 26.2.17. Its absolute error is
// of the size of float32's rounding.
inline NormalDistribution standard_normal(Vector x) {
  const Vector density = 0.398942280F * exp(-0.5F * (x * x));
  const Vector t = 1.0F / (1.0F + 0.2316419F * maximum(-x, x));
  Vector series = t * 1.330274429F - 1.821255978F;
  for (const float coefficient : {1.781477937F, -0.356563782F, 0.319381530F}) {
    series = series * t + coefficient;
  }
  const Vector tail = density * (series * t);
  return {x < 0 ? tail : 1.0F - tail, density};
}

}  // namespace millrace::kernels::MILLRACE_TARGET
