#include "millrace/model/kernels/matmul.h"

#include <gtest/gtest.h>

#include <limits>

#include "millrace/model/kernels/parallel.h"
#include "tests/model/kernels/reference.h"

namespace millrace::kernels {
namespace {

// Row-major, column-major, strided in both directions, or one row repeated.
struct RandomMatrix {
  RandomMatrix(Draws& draws, int64_t rows, int64_t columns) {
    const int64_t gap = draws.between(0, 2);
    const std::vector<MatrixView> layouts = {{nullptr, columns + gap, 1},
                                             {nullptr, 1, rows + gap},
                                             {nullptr, 2 * columns, 2},
                                             {nullptr, 0, 1}};
    view = layouts[draws.between(0, 5) % 4];
    values = draws.floats((rows - 1) * view.row_stride + (columns - 1) * view.column_stride + 1);
    view.data = values.data();
  }

  std::vector<float> values;
  MatrixView view;
};

MatmulSchedule random_schedule(Draws& draws) {
  return {draws.between(1, 40), draws.between(1, 100), draws.between(1, 60), draws.between(1, 8),
          draws.between(0, 5),  draws.flag(),          draws.flag()};
}

void expect_product_like_float64(Draws& draws, const ProductSize& size,
                                 const MatmulSchedule& schedule, bool on_matrix_unit = false) {
  const RandomMatrix left(draws, size.rows, size.depth);
  const RandomMatrix right(draws, size.depth, size.columns);
  const int64_t stride = size.columns + draws.between(0, 3);
  const std::vector<float> before = draws.floats((size.rows - 1) * stride + size.columns);
  const std::vector<float> bias = draws.floats(size.columns);
  const int64_t addend = draws.between(0, 2);  // none, the bias, the output
  std::vector<double> expected(before.begin(), before.end());
  for (int64_t i = 0; i < size.rows; ++i) {
    for (int64_t j = 0; j < size.columns; ++j) {
      double& sum = expected[i * stride + j];
      sum = addend == 0 ? 0 : addend == 1 ? bias[j] : sum;
      for (int64_t k = 0; k < size.depth; ++k) {
        sum += double{*left.view.from(i, k).data} * *right.view.from(k, j).data;
      }
    }
  }
  for (const InstructionSet set : instruction_sets()) {
    std::vector<float> found = before;
    const ProductOutput output{found.data(), stride, addend == 1 ? bias.data() : nullptr, 0};
    matmul.on(set)({size,
                    left.view,
                    right.view,
                    addend == 2 ? output.accumulating() : output,
                    schedule,
                    {},
                    on_matrix_unit});
    EXPECT_LE(relative_error(found, expected), 2e-6) << name_of(set);
  }
}

TEST(MatmulKernel, AgreesWithFloat64ForAnyLayoutAndSchedule) {
  for (uint64_t trial = 0; trial < 300; ++trial) {
    SCOPED_TRACE(trial);
    Draws draws(trial);
    const ProductSize size{draws.between(1, 45), draws.between(1, 140), draws.between(1, 70)};
    expect_product_like_float64(draws, size,
                                trial % 2 == 0 ? random_schedule(draws) : MatmulSchedule());
  }
}

TEST(MatmulKernel, AgreesWithFloat64AcrossItsDefaultBlocks) {
  Draws draws(0);
  for (const ProductSize size : {ProductSize{2100, 3, 5},
                                 {7, 600, 3},
                                 {5, 19, 1100},
                                 {70, 40, 600},
                                 {13, 400, 530},
                                 {8, 200, 530}}) {
    expect_product_like_float64(draws, size, {});
  }
}

TEST(MatmulKernel, KeepsItsErrorBoundOnAMatrixUnitIfThereIsOne) {
  for (uint64_t trial = 0; trial < 100; ++trial) {
    SCOPED_TRACE(trial);
    Draws draws(trial);
    expect_product_like_float64(
        draws, {draws.between(1, 80), draws.between(1, 140), draws.between(1, 100)}, {},
        has_matrix_unit());
  }
  Draws draws(0);
  for (const ProductSize size : {ProductSize{5600, 3, 5}, {7, 600, 3}, {300, 70, 700}}) {
    expect_product_like_float64(draws, size, {}, has_matrix_unit());
  }
}

// A product with the identity needs every part of each number.
TEST(MatmulKernel, KeepsAllBitsAndInfinities) {
  constexpr int64_t kSize = 70;
  std::vector<float> values = Draws(2).floats(kSize * kSize);
  std::vector<float> identity(values.size());
  for (int64_t i = 0; i < kSize; ++i) {
    identity[i * kSize + i] = 1;
    values[i] = std::ldexp(values[i], static_cast<int>(2 * i - kSize));
  }
  values[40 * kSize] = std::numeric_limits<float>::max();
  std::vector<float> found(values.size());
  const auto multiply = [&](const std::vector<float>& left, const std::vector<float>& right) {
    matmul({.size = {kSize, kSize, kSize},
            .left = {left.data(), kSize},
            .right = {right.data(), kSize},
            .output = {found.data(), kSize},
            .on_matrix_unit = has_matrix_unit()});
    return found;
  };
  EXPECT_EQ(multiply(values, identity), values);
  EXPECT_EQ(multiply(identity, values), values);
  std::vector<float> ones(values.size(), 1);
  identity[0] = -INFINITY;
  std::vector<float> expected = ones;
  std::fill_n(expected.begin(), kSize, -INFINITY);
  EXPECT_EQ(multiply(identity, ones), expected);
}

TEST(MatmulKernel, AnEpilogueHasTheBitsOfASeparatePass) {
  for (uint64_t trial = 0; trial < 24; ++trial) {
    SCOPED_TRACE(trial);
    Draws draws(trial);
    const ProductSize size{draws.between(1, 90), draws.between(1, 200), draws.between(1, 800)};
    const std::vector<float> left = draws.floats(size.rows * size.depth);
    const std::vector<float> right = draws.floats(size.depth * size.columns);
    const std::vector<float> other = draws.floats(size.rows * size.columns);
    std::vector<float> out(other.size());
    Matmul product{.size = size,
                   .left = {left.data(), size.depth},
                   .right = {right.data(), size.columns},
                   .output = {out.data(), size.columns},
                   .on_matrix_unit = has_matrix_unit() && draws.flag()};
    matmul(product);
    std::vector<float> expected(out.size());
    const auto count = std::ssize(out);
    const std::vector<PointwiseValue> program = {
        {StridedArray{out.data(), {{count, 1}}}},
        {StridedArray{other.data(), {{count, 1}}}},
        {PointwiseOperation{PointwiseOp::kGeluBackward, {0, 1}}, expected.data()}};
    pointwise_range(program, 0, count);
    std::vector<float> separate(out.size());
    std::vector<float>& result = draws.flag() ? out : separate;
    product.epilogue = {PointwiseOp::kGeluBackward, other.data(), result.data()};
    parallel_matmul({3,
                     [](int64_t parts, const Threads::Part& part) {
                       for (int64_t index = 0; index < parts; ++index) {
                         part(index);
                       }
                     }},
                    product);
    EXPECT_EQ(result, expected);
  }
}

TEST(MatmulKernel, ARowsBitsDoNotDependOnTheOtherRows) {
  Draws draws(1);
  const std::vector<float> left = draws.floats(23 * 300);
  const std::vector<float> right = draws.floats(300 * 37);
  std::vector<float> together(23 * 37);
  std::vector<float> alone(together.size());
  matmul({{23, 37, 300}, {left.data(), 300}, {right.data(), 37}, {together.data(), 37}});
  for (int64_t i = 0; i < 23; ++i) {
    matmul({{1, 37, 300}, {&left[i * 300], 300}, {right.data(), 37}, {&alone[i * 37], 37}});
  }
  EXPECT_EQ(alone, together);
}

}  // namespace
}  // namespace millrace::kernels
