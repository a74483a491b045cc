#include "millrace/kernels/matmul.h"

#include <gtest/gtest.h>

#include "tests/kernels/reference.h"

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
                                 const MatmulSchedule& schedule) {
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
    matmul.on(set)(
        {size, left.view, right.view, addend == 2 ? output.accumulating() : output, schedule});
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
