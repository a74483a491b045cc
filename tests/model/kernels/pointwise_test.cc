#include "millrace/model/kernels/pointwise.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>
#include <limits>
#include <map>
#include <numbers>
#include <numeric>
#include <vector>

namespace millrace::kernels {
namespace {

using Op = PointwiseOp;
using Floats = std::vector<float>;

double logistic(double x) { return 1 / (1 + std::exp(-x)); }
double exact_silu(double x) { return x * logistic(x); }
double exact_gelu(double x) { return x * std::erfc(-x / std::numbers::sqrt2) / 2; }
double exact_tanh_gelu(double x) {
  return x * (1 + std::tanh(std::sqrt(2 / std::numbers::pi) * (x + 0.044715 * x * x * x))) / 2;
}
double slope_of(double (*f)(double), double x) { return (f(x + 1e-5) - f(x - 1e-5)) / 2e-5; }

// Float64 has enough digits that rounding it again gives float32's correctly rounded result.
std::map<Op, double> pointwise_references(double a, double b, double c) {
  return {{Op::kCopy, a},
          {Op::kNegate, -a},
          {Op::kAdd, a + b},
          {Op::kSubtract, a - b},
          {Op::kMultiply, a * b},
          {Op::kDivide, a / b},
          {Op::kCube, static_cast<float>(a * a) * a},
          {Op::kLess, a < b},
          {Op::kLessEqual, a <= b},
          {Op::kEqual, a == b},
          {Op::kSelect, a != 0 ? b : c},
          {Op::kRelu, std::max(a, 0.0)},
          {Op::kThresholdBackward, b <= c ? 0 : a},
          {Op::kTanh, std::tanh(a)},
          {Op::kTanhBackward, a * (1 - b * b)},
          {Op::kSigmoid, logistic(a)},
          {Op::kSigmoidBackward, a * b * (1 - b)},
          {Op::kSilu, exact_silu(a)},
          {Op::kSiluBackward, a * slope_of(&exact_silu, b)},
          {Op::kGelu, exact_gelu(a)},
          {Op::kGeluBackward, a * slope_of(&exact_gelu, b)},
          {Op::kTanhGelu, exact_tanh_gelu(a)},
          {Op::kTanhGeluBackward, a * slope_of(&exact_tanh_gelu, b)}};
}

Floats normal_floats(const RandomKey& key, int64_t count, double deviation) {
  Floats values(count);
  for (int64_t i = 0; i < count; ++i) {
    values[i] = static_cast<float>(key.normal(i) * deviation);
  }
  return values;
}

PointwiseValue array_value(const Floats& values) {
  return {StridedArray{values.data(), {{std::ssize(values), 1}}}};
}

PointwiseValue operation_value(Op op, std::array<std::size_t, 3> operands, float* out = nullptr) {
  return {PointwiseOperation{op, operands}, out};
}

Floats one_operation(InstructionSet set, Op op, const Floats& a, const Floats& b, const Floats& c) {
  Floats out(a.size() + 1, 7);
  const std::vector program = {array_value(a), array_value(b), array_value(c),
                               operation_value(op, {0, 1, 2}, out.data())};
  pointwise_range.on(set)(program, 0, std::ssize(a));
  EXPECT_EQ(out.back(), 7);
  out.pop_back();
  return out;
}

void expect_like_float64(InstructionSet set, const Floats& a, const Floats& b, const Floats& c) {
  std::map<Op, Floats> results;
  for (const auto& [op, unused] : pointwise_references(0, 0, 0)) {
    results[op] = one_operation(set, op, a, b, c);
  }
  for (std::size_t i = 0; i < a.size(); ++i) {
    for (const auto& [op, expected] : pointwise_references(a[i], b[i], c[i])) {
      // The terms of a slope are of the size of 1, and may cancel.
      const double bound = 3e-6 * std::max<double>(std::abs(a[i]), std::abs(expected));
      ASSERT_NEAR(results[op][i], static_cast<float>(expected), is_exact(op) ? 0 : bound)
          << name_of(set) << ", operation " << static_cast<int>(op) << " of " << a[i] << ", "
          << b[i];
    }
  }
}

TEST(PointwiseKernel, EveryOperationAgreesWithFloat64) {
  for (const InstructionSet set : instruction_sets()) {
    for (uint64_t trial = 0; trial < 12; ++trial) {
      const RandomKey key = RandomKey(1).with(trial);
      const auto count = static_cast<int64_t>(2 + key.below(0, trial < 4 ? 20 : 1500));
      const double deviation = std::array{1e-3, 1.0, 4.0, 100.0}[trial % 4];
      Floats a = normal_floats(key.with("a"), count, deviation);
      Floats b = normal_floats(key.with("b"), count, deviation);
      Floats c = normal_floats(key.with("c"), count, deviation);
      a[0] = 0;
      a[1] = c[1] = b[1];
      expect_like_float64(set, a, b, c);
    }
  }
}

TEST(PointwiseKernel, ActivationsKeepNan) {
  const Floats nan = {std::numeric_limits<float>::quiet_NaN()};
  for (const InstructionSet set : instruction_sets()) {
    for (const Op op : {Op::kRelu, Op::kTanh, Op::kSigmoid, Op::kSilu, Op::kGelu, Op::kTanhGelu}) {
      EXPECT_TRUE(std::isnan(one_operation(set, op, nan, nan, nan)[0])) << static_cast<int>(op);
    }
  }
}

TEST(PointwiseKernel, ExpCoversTheRangeOfFloat32) {
  Floats x = {-INFINITY, INFINITY};
  for (int i = -1300; i < 1300; ++i) {
    x.push_back(static_cast<float>(i) * 0.1001F);
  }
  for (const InstructionSet set : instruction_sets()) {
    const Floats found = one_operation(set, Op::kExp, x, x, x);
    for (std::size_t i = 0; i < x.size(); ++i) {
      ASSERT_FLOAT_EQ(found[i], std::exp(x[i])) << name_of(set) << ", " << x[i];
    }
  }
}

TEST(PointwiseKernel, CopiesEveryNumberOf16Bits) {
  std::vector<uint16_t> all(65536);
  std::ranges::iota(all, 0);
  for (const InstructionSet set : instruction_sets()) {
    for (const FloatFormat format : {FloatFormat::kBfloat16, FloatFormat::kFloat16}) {
      std::vector<uint16_t> copied(all.size(), 7);
      const std::vector<PointwiseValue> program = {
          {StridedArray{all.data(), {{65536, 1}}}, nullptr, nullptr, format},
          {PointwiseOperation{Op::kCopy, {0}}, copied.data(), nullptr, format}};
      pointwise_range.on(set)(program, 0, 65535);
      const int infinity = format == FloatFormat::kFloat16 ? 0x7c00 : 0x7f80;
      const auto is_nan = [infinity](uint16_t bits) { return (bits & 0x7fff) > infinity; };
      for (std::size_t i = 0; i + 1 < all.size(); ++i) {
        ASSERT_TRUE(is_nan(all[i]) ? is_nan(copied[i]) : copied[i] == all[i]) << name_of(set) << i;
      }
      EXPECT_EQ(copied.back(), 7);
    }
  }
}

TEST(PointwiseKernel, ReducesRows) {
  constexpr int64_t kRows = 3;
  for (const InstructionSet set : instruction_sets()) {
    for (const int64_t width : {1, 70, 512, 1237}) {
      const Floats x = normal_floats(RandomKey(6), kRows * width, 1);
      Floats sums(kRows);
      Floats maxima(kRows);
      const std::vector<PointwiseValue> program = {
          array_value(x),
          {RowReduction{ReductionOp::kSum, 0, width}, sums.data()},
          {RowReduction{ReductionOp::kMaximum, 0, width}, maxima.data()}};
      pointwise_range.on(set)(program, width, kRows * width);
      pointwise_range.on(set)(program, 0, width);
      for (int64_t i = 0; i < kRows; ++i) {
        const auto row = std::span(x).subspan(i * width, width);
        EXPECT_NEAR(sums[i], std::accumulate(row.begin(), row.end(), 0.0), 1e-5);
        EXPECT_EQ(maxima[i], std::ranges::max(row));
      }
    }
  }
}

TEST(PointwiseKernel, BitsDependNeitherOnPositionNorOnGrouping) {
  const Floats x = normal_floats(RandomKey(2), 1237, 2);
  for (const InstructionSet set : instruction_sets()) {
    for (const auto& [op, unused] : pointwise_references(0, 0, 0)) {
      const Floats square = one_operation(set, Op::kMultiply, x, x, x);
      const Floats middle = one_operation(set, op, square, x, x);
      const Floats apart = one_operation(set, Op::kAdd, middle, x, x);
      for (const int64_t skipped : {0, 3, 1230}) {
        Floats in_place(x.begin() + skipped, x.end());
        const std::vector program = {array_value(in_place), operation_value(Op::kMultiply, {0, 0}),
                                     operation_value(op, {1, 0, 0}),
                                     operation_value(Op::kAdd, {2, 0}, in_place.data())};
        pointwise_range.on(set)(program, 0, std::ssize(in_place));
        ASSERT_EQ(in_place, Floats(apart.begin() + skipped, apart.end()))
            << name_of(set) << ", operation " << static_cast<int>(op);
      }
    }
  }
}

TEST(PointwiseKernel, ReadsBroadcastsStridesBooleansAndDraws) {
  constexpr int64_t kRows = 37;
  constexpr int64_t kColumns = 29;
  constexpr int64_t kCount = kRows * kColumns;
  const Floats transposed = normal_floats(RandomKey(3), kCount, 1);
  const Floats per_row = normal_floats(RandomKey(4), kRows, 1);
  const std::array<bool, kColumns> per_column = {true, false, true, true};
  const UniformDraws draws{RandomKey(5), kColumns, 1, 2, kRows};
  Floats drawn(kCount);
  fill_uniform(draws, 0, kCount, drawn.data());
  for (const InstructionSet set : instruction_sets()) {
    Floats out(kCount);
    std::array<bool, kCount> kept = {};
    const std::vector<PointwiseValue> program = {
        {StridedArray{per_column.data(), {{kColumns, 1}, {kRows, 0}}}},
        {StridedArray{transposed.data(), {{kColumns, kRows}, {kRows, 1}}}},
        {StridedArray{per_row.data(), {{kColumns, 0}, {kRows, 1}}}},
        operation_value(Op::kSelect, {0, 1, 2}, out.data()),
        {draws},
        {0.75F},
        {PointwiseOperation{Op::kLess, {4, 5}}, nullptr, kept.data()}};
    pointwise_range.on(set)(program, 0, kCount);
    for (int64_t i = 0; i < kCount; ++i) {
      const int64_t row = i / kColumns;
      const int64_t column = i % kColumns;
      ASSERT_EQ(out[i], per_column[column] ? transposed[column * kRows + row] : per_row[row]);
      ASSERT_EQ(kept[i], drawn[i] < 0.75F);
    }
  }
}

}  // namespace
}  // namespace millrace::kernels
