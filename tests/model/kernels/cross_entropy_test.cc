#include "millrace/model/kernels/cross_entropy.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>
#include <limits>
#include <vector>

#include "millrace/base/random.h"

namespace millrace::kernels {
namespace {

void expect_row_like_float64(InstructionSet set, std::vector<float> logits, int64_t target) {
  const double top = *std::ranges::max_element(logits);
  double sum = 0;
  for (const float logit : logits) {
    sum += std::exp(logit - top);
  }
  std::vector<double> expected;
  for (const float logit : logits) {
    expected.push_back(3 * (std::exp(logit - top) / sum - (std::ssize(expected) == target)));
  }
  const double loss = std::log(sum) + (top - logits[target]);

  logits.push_back(1e9);  // neither read nor written
  const LogitRow row{logits.data(), std::ssize(expected), target};
  const RowLoss found = cross_entropy_loss.on(set)(row);
  // A difference of logits up to 32 is rounded by 1e-6 before its exponential.
  EXPECT_NEAR(found.loss, loss, 3e-6 * loss + 1e-14);
  EXPECT_EQ(found.sums.top, top);
  cross_entropy_gradient.on(set)(row, found.sums, 3, logits.data());
  for (std::size_t c = 0; c < expected.size(); ++c) {
    ASSERT_NEAR(logits[c], expected[c], 3e-6 * std::abs(expected[target]) + 1e-14) << c;
  }
  EXPECT_EQ(logits.back(), 1e9F);
}

TEST(CrossEntropyKernel, AgreesWithFloat64) {
  for (const InstructionSet set : instruction_sets()) {
    for (uint64_t trial = 0; trial < 120; ++trial) {
      SCOPED_TRACE(::testing::Message() << name_of(set) << ", trial " << trial);
      const RandomKey key = RandomKey(1).with(trial);
      std::vector<float> logits(1 + key.below(0, trial < 110 ? 40 : 60000));
      for (std::size_t c = 0; c < logits.size(); ++c) {
        logits[c] = static_cast<float>(3 * key.normal(c + 2) - (trial % 2 == 0 ? 0 : 200));
      }
      expect_row_like_float64(set, logits, static_cast<int64_t>(key.below(1, logits.size())));
    }
  }
}

TEST(CrossEntropyKernel, HandlesCertainMaskedAndNanLogits) {
  constexpr float kMasked = -std::numeric_limits<float>::infinity();
  for (const InstructionSet set : instruction_sets()) {
    expect_row_like_float64(set, {0, 18, 1}, 1);
    expect_row_like_float64(set, {kMasked, 2, kMasked, 1000}, 1);
    for (const int64_t place : {0, 1, 19}) {
      std::vector<float> logits(20);
      logits[place] = std::numeric_limits<float>::quiet_NaN();
      EXPECT_TRUE(std::isnan(cross_entropy_loss.on(set)({logits.data(), 20, 1}).loss));
    }
  }
}

}  // namespace
}  // namespace millrace::kernels
