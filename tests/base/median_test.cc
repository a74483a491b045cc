#include "millrace/base/median.h"

#include <gtest/gtest.h>

namespace millrace {
namespace {

TEST(MedianTest, InterpolationMattersOnlyForAnEvenCount) {
  EXPECT_EQ(median({8, 1, 2}), 2);
  EXPECT_EQ(interpolated_median({8, 1, 2}), 2);
  EXPECT_EQ(median({8, 1, 4, 2}), 4);
  EXPECT_EQ(interpolated_median({8, 1, 4, 2}), 3);
  EXPECT_EQ(interpolated_median({}), 0);
}

}  // namespace
}  // namespace millrace
