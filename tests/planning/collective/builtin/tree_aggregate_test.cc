#include <gmock/gmock.h>

#include "tests/planning/collective/configs.h"
#include "tests/planning/collective/sent.h"

namespace millrace {
namespace {

using testing::ElementsAre;

// The members whose partial sums `member` receives, in order.
std::vector<int> aggregated_by(int member, int count) {
  const CollectiveProgram program = make_collective("tree-aggregate", {count, 10, {}, {}});
  std::vector<int> sources;
  for (const CollectiveOp& op : program.members[member].ops) {
    if (op.kind == CollectiveOp::Kind::kReceive && !op.final) {
      sources.push_back(op.peer);
    }
  }
  return sources;
}

// Spark's scale is 3 for 5 to 9 partitions and 4 for 16. It adds a level from 6 partitions on.
TEST(TreeAggregateTest, TheShapeIsSparks) {
  EXPECT_THAT(aggregated_by(0, 5), ElementsAre(1, 2, 3, 4));
  EXPECT_THAT(aggregated_by(0, 6), ElementsAre(2, 4, 1));
  EXPECT_THAT(aggregated_by(1, 7), ElementsAre(3, 5));
  EXPECT_THAT(aggregated_by(0, 16), ElementsAre(4, 8, 12, 1, 2, 3));
  EXPECT_THAT(aggregated_by(3, 16), ElementsAre(7, 11, 15));
  EXPECT_THAT(aggregated_by(4, 16), ElementsAre());
}

TEST(TreeAggregateTest, StepsGrowWithTheSquareRoot) {
  EXPECT_EQ(steps_of("tree-aggregate", {16, 10, {}, {}}), 3 + 3 + 4);
  EXPECT_EQ(steps_of("tree-aggregate", {64, 10, {}, {}}), 7 + 7 + 6);
}

TEST(TreeAggregateTest, SumsEachCombinersMembersFirst) {
  const auto x = random_floats(6, 100);
  const std::vector<float> sum = sum_in_pieces("tree-aggregate", {6, 0, {}, {}}, x, {100});
  for (std::size_t i = 0; i < sum.size(); ++i) {
    EXPECT_EQ(sum[i], (x[0][i] + x[2][i] + x[4][i]) + (x[1][i] + x[3][i] + x[5][i]));
  }
  for (const int count : tested_members()) {
    EXPECT_TRUE(fused_equals_unfused("tree-aggregate", {count, 0, {}, {}})) << count;
  }
}

}  // namespace
}  // namespace millrace
