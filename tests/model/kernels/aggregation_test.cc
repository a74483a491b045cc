#include "millrace/model/kernels/aggregation.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>
#include <vector>

#include "tests/model/kernels/reference.h"

namespace millrace::kernels {
namespace {

// Row 0 is empty and row 1 a hub. Matrices have a column of padding, which must stay as it is.
class SparseCase {
 public:
  static constexpr int64_t kRows = 9;
  static constexpr int64_t kSources = 14;

  explicit SparseCase(int64_t width) : width_(width), stride_(width + 1) {
    Draws draws(width);
    for (int64_t r = 0; r < kRows; ++r) {
      const int64_t degree = r < 2 ? 40 * r : draws.between(0, 5);
      for (int64_t e = 0; e < degree; ++e) {
        columns_.push_back(static_cast<int32_t>(draws.between(0, kSources - 1)));
      }
      offsets_.push_back(std::ssize(columns_));
    }
    weights_ = draws.floats(std::ssize(columns_));
    self_weights_ = draws.floats(draws.between(0, kRows));
    input_ = draws.floats(kSources * stride_);
    addend_ = draws.floats(kRows * stride_);
    addend_scale_ = draws.flag() ? 0.25F : 0;
    addend_stride_ = draws.flag() ? stride_ : 0;
    relu_ = draws.flag();
  }

  std::vector<double> by_dense_product() const {
    std::vector<double> out(kRows * stride_, kPadding);
    for (int64_t r = 0; r < kRows; ++r) {
      std::vector<double> row(kSources);
      row[r] = r < std::ssize(self_weights_) ? self_weights_[r] : 0;
      for (int64_t e = offsets_[r]; e < offsets_[r + 1]; ++e) {
        row[columns_[e]] += weights_[e];
      }
      for (int64_t c = 0; c < width_; ++c) {
        double sum = addend_scale_ * addend_[r * addend_stride_ + c];
        for (int64_t s = 0; s < kSources; ++s) {
          sum += row[s] * input_[s * stride_ + c];
        }
        out[r * stride_ + c] = relu_ ? std::max(sum, 0.0) : sum;
      }
    }
    return out;
  }

  template <typename T>
  std::vector<T> by_kernel(void (&kernel)(const Aggregation<T>&)) const {
    const auto converted = [](const std::vector<float>& values) {
      return std::vector<T>(values.begin(), values.end());
    };
    const std::vector<T> weights = converted(weights_);
    const std::vector<T> self_weights = converted(self_weights_);
    const std::vector<T> input = converted(input_);
    const std::vector<T> addend = converted(addend_);
    std::vector<T> out(kRows * stride_, kPadding);
    kernel({.rows = kRows,
            .width = width_,
            .offsets = offsets_.data(),
            .columns = columns_.data(),
            .weights = weights.data(),
            .self_weights = self_weights.data(),
            .self_rows = std::ssize(self_weights),
            .input = input.data(),
            .input_stride = stride_,
            .addend = addend_scale_ == 0 ? nullptr : addend.data(),
            .addend_stride = addend_stride_,
            .addend_scale = addend_scale_,
            .relu = relu_,
            .out = out.data(),
            .out_stride = stride_});
    return out;
  }

 private:
  static constexpr float kPadding = -1;

  int64_t width_;
  int64_t stride_;
  std::vector<int64_t> offsets_ = {0};
  std::vector<int32_t> columns_;
  std::vector<float> weights_;
  std::vector<float> self_weights_;
  std::vector<float> input_;
  std::vector<float> addend_;
  float addend_scale_ = 0;
  int64_t addend_stride_ = 0;
  bool relu_ = false;
};

TEST(AggregationKernel, EqualsADenseProductAtEveryWidth) {
  for (int64_t width = 1; width <= 270; ++width) {
    const SparseCase problem(width);
    const std::vector<double> expected = problem.by_dense_product();
    // Sums of at most 42 terms.
    for (const InstructionSet set : instruction_sets()) {
      EXPECT_LT(relative_error(problem.by_kernel(aggregate.on(set)), expected), 2e-6)
          << name_of(set) << ", width " << width;
    }
    const std::vector<double> found = problem.by_kernel(aggregate_float64);
    for (std::size_t i = 0; i < expected.size(); ++i) {
      ASSERT_NEAR(found[i], expected[i], 1e-13) << "width " << width;
    }
  }
}

TEST(AggregationKernel, ReluKeepsNaNInAGraphWithoutEdges) {
  const std::vector<int64_t> offsets = {0, 0};
  const std::vector<float> bias = {NAN, -1};
  for (const InstructionSet set : instruction_sets()) {
    std::vector<float> out = {5, 5};
    aggregate.on(set)({.rows = 1,
                       .width = 2,
                       .offsets = offsets.data(),
                       .input = bias.data(),
                       .addend = bias.data(),
                       .relu = true,
                       .out = out.data()});
    EXPECT_TRUE(std::isnan(out[0])) << name_of(set);
    EXPECT_EQ(out[1], 0) << name_of(set);
  }
}

}  // namespace
}  // namespace millrace::kernels
