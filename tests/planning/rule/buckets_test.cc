#include "millrace/planning/rule/buckets.h"

#include <gmock/gmock.h>

#include "tests/planning/rule/sizes_port.h"

namespace millrace {
namespace {

using testing::ElementsAre;

// What bsp starts when these ranges of 100 elements become ready.
std::vector<std::string> bucket_reductions(int64_t bucket_bytes, const std::vector<Range>& layers,
                                           bool is_double = false) {
  SizesPort port(0, 2, 100, is_double);
  const auto rule = planned_rule(find_rule("bsp"), {.num_members = 2}, bucket_bytes);
  for (const Range& layer : layers) {
    rule->gradients_ready(port, layer, false).start();
  }
  port.notes.emplace_back("backward ends");
  rule->gradients_ready(port, {0, 0}, true).start();
  return port.notes;
}

TEST(Buckets, JoinSmallLayersAndDivideLargeOnes) {
  EXPECT_THAT(bucket_reductions(80, {{90, 100}, {80, 90}, {30, 80}, {25, 30}, {15, 25}}),
              ElementsAre("reduce [80, 100)", "reduce [64, 80)", "reduce [47, 64)",
                          "reduce [30, 47)", "backward ends", "reduce [15, 30)"));
}

TEST(Buckets, AreMeasuredInBytes) {
  EXPECT_THAT(bucket_reductions(400, {{0, 100}}, true),
              ElementsAre("reduce [50, 100)", "reduce [0, 50)", "backward ends"));
  EXPECT_THAT(bucket_reductions(1, {{0, 2}}),
              ElementsAre("reduce [1, 2)", "reduce [0, 1)", "backward ends"));
  EXPECT_THAT(bucket_reductions(std::numeric_limits<int64_t>::max(), {{50, 100}, {0, 50}}),
              ElementsAre("reduce [0, 100)", "backward ends"));
}

TEST(Buckets, TheLastOneStartsWhenTheGradientIsComplete) {
  EXPECT_THAT(
      bucket_reductions(200, {{40, 100}, {20, 40}, {0, 20}}),
      ElementsAre("reduce [70, 100)", "reduce [40, 70)", "reduce [0, 40)", "backward ends"));
}

TEST(Buckets, ChangeOnlyBsp) {
  for (const RuleEntry& rule : rules()) {
    EXPECT_EQ(planned_traits(rule, 0).overlaps, rule.traits.overlaps);
    EXPECT_EQ(planned_traits(rule, 64).overlaps, rule.traits.overlaps || rule.name == "bsp");
    EXPECT_EQ(planned_traits(rule, 64).sums_gradients, rule.traits.sums_gradients);
  }
}

}  // namespace
}  // namespace millrace
