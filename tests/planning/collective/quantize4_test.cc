#include "millrace/planning/collective/quantize4.h"

#include <gmock/gmock.h>

#include <cmath>
#include <limits>
#include <vector>

#include "millrace/base/random.h"
#include "millrace/planning/collective/boundary_codec.h"
#include "tests/planning/collective/codecs.h"

namespace millrace {
namespace {

std::vector<float> normal_values(int64_t count, double scale, double mean = 0) {
  std::vector<float> values;
  for (int64_t i = 0; i < count; ++i) {
    values.push_back(static_cast<float>(scale * (mean + RandomKey(3).normal(i))));
  }
  return values;
}

// The norm of the error over that of the values, among those below `limit`.
double error_in_4_bits(const std::vector<float>& values, double limit = 1e300) {
  const std::vector<float> decoded = passed(*make_quantize4(), values);
  double errors = 0;
  double squares = 0;
  for (std::size_t i = 0; i < values.size(); ++i) {
    if (const double value = values[i]; std::abs(value) < limit) {
      errors += std::pow(value - decoded[i], 2);
      squares += value * value;
    }
  }
  return std::sqrt(errors / squares);
}

// An even quantizer with 16 levels loses at least 0.107 of a normal distribution (Max, 1960). With
// a step for each group, it loses a little less.
TEST(Quantize4Test, LosesATenthOfNormalValuesOfAnyScaleAndMean) {
  for (const double scale : {1e-30, 1.0, 1e30}) {
    EXPECT_NEAR(error_in_4_bits(normal_values(64000, scale)), 0.095, 0.01) << scale;
    EXPECT_LT(error_in_4_bits(normal_values(64000, scale, 5)), 0.12) << scale;
  }
  for (const int64_t count : {1, 2, 63, 65, 129}) {
    EXPECT_LT(error_in_4_bits(normal_values(count, 1)), 0.15) << count;
  }
}

TEST(Quantize4Test, AnOutlierKeepsItsValueAndCostsTheOthersNothing) {
  std::vector<float> values = normal_values(6400, 1);
  for (std::size_t i = 0; i < values.size(); i += 65) {
    values[i] = -3000;
  }
  EXPECT_LT(error_in_4_bits(values, 100), 0.11);
  EXPECT_NEAR(passed(*make_quantize4(), values)[65], -3000, 3000.0 / 256);
}

TEST(Quantize4Test, GroupsOfZerosStayAndThoseThatAreNotFiniteBecomeNans) {
  std::vector<float> values(192);
  values[70] = std::numeric_limits<float>::infinity();
  values[130] = std::numeric_limits<float>::quiet_NaN();
  const std::vector<float> decoded = passed(*make_quantize4(), values);
  for (std::size_t i = 0; i < values.size(); ++i) {
    EXPECT_TRUE(i < 64 ? decoded[i] == 0 : std::isnan(decoded[i])) << i;
  }
}

TEST(Quantize4Test, IsABoundaryCodecOf37BytesPerGroup) {
  const std::shared_ptr<const Codec> codec = make_link_codec({.name = "quantize4"});
  EXPECT_EQ(codec->wire_bytes(0), 0);
  EXPECT_EQ(codec->wire_bytes(65), 74);
}

}  // namespace
}  // namespace millrace
