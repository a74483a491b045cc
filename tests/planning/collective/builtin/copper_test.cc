#include <gmock/gmock.h>

#include <algorithm>
#include <cmath>
#include <memory>
#include <utility>

#include "millrace/planning/collective/cost.h"
#include "tests/planning/collective/codecs.h"
#include "tests/planning/collective/configs.h"
#include "tests/planning/collective/sent.h"

namespace millrace {
namespace {

using RankPairs = std::vector<std::pair<int, int>>;

// The senders and receivers of each step.
std::vector<RankPairs> copper_pairs(int count) {
  const CollectiveProgram program = make_collective("copper", {count, 10, {}, {}});
  std::vector<RankPairs> steps(program.num_steps);
  for (int member = 0; member < count; ++member) {
    for (const CollectiveOp& op : program.members[member].ops) {
      if (op.kind == CollectiveOp::Kind::kSend) {
        steps[op.step].emplace_back(member, op.peer);
      }
    }
  }
  return steps;
}

// The authors' pairs. The exchange between the roots takes two steps here.
TEST(CopperTest, PairsAreThePublishedOnes) {
  EXPECT_EQ(copper_pairs(2), (std::vector<RankPairs>{{{0, 1}, {1, 0}}, {{0, 1}, {1, 0}}}));
  EXPECT_EQ(copper_pairs(4),
            (std::vector<RankPairs>{
                {{1, 0}, {3, 2}}, {{0, 2}, {2, 0}}, {{0, 2}, {2, 0}}, {{0, 1}, {2, 3}}}));
  EXPECT_EQ(copper_pairs(8), (std::vector<RankPairs>{{{1, 0}, {3, 2}, {5, 4}, {7, 6}},
                                                     {{0, 2}, {4, 6}},
                                                     {{2, 6}, {6, 2}},
                                                     {{2, 6}, {6, 2}},
                                                     {{2, 0}, {6, 4}},
                                                     {{0, 1}, {2, 3}, {4, 5}, {6, 7}}}));
  const std::vector<RankPairs> sixteen = copper_pairs(16);
  ASSERT_EQ(sixteen.size(), 8U);
  EXPECT_EQ(sixteen[1], (RankPairs{{0, 2}, {4, 6}, {8, 10}, {12, 14}}));
  EXPECT_EQ(sixteen[2], (RankPairs{{2, 6}, {10, 14}}));
  EXPECT_EQ(sixteen[3], (RankPairs{{6, 14}, {14, 6}}));
  EXPECT_EQ(sixteen[5], (RankPairs{{6, 2}, {14, 10}}));
}

TEST(CopperTest, AMemberSendsTheBufferOnceToEachNeighbour) {
  EXPECT_THAT(sent_by("copper", {8, 11, {}, {}}),
              testing::ElementsAre(22, 11, 33, 11, 22, 11, 33, 11));
  for (const int count : tested_members()) {
    EXPECT_EQ(steps_of("copper", {count, 10, {}, {}}), steps_of("tree", {count, 10, {}, {}}));
    EXPECT_TRUE(fused_equals_unfused("copper", {count, 0, {}, {}})) << count;
  }
}

TEST(CopperTest, SumsNeighboursFirst) {
  const auto x = random_floats(8, 100);
  const std::vector<float> sum = sum_in_pieces("copper", {8, 0, {}, {}}, x, {100});
  for (std::size_t i = 0; i < sum.size(); ++i) {
    EXPECT_EQ(sum[i], ((x[0][i] + x[1][i]) + (x[2][i] + x[3][i])) +
                          ((x[4][i] + x[5][i]) + (x[6][i] + x[7][i])));
  }
}

TEST(CopperTest, TakesOneTransferLessThanATree) {
  Cluster cluster;
  cluster.levels.resize(1);
  cluster.levels[0].size = 8;
  cluster.levels[0].bandwidth_bytes_per_s = 4000;  // a second for the buffer
  cluster.levels[0].latency_s = 0.125;
  const auto seconds = [&cluster](const std::string& name) {
    return time_program(make_collective(name, {8, 1000, {}, {}}), {0, 1, 2, 3, 4, 5, 6, 7}, cluster,
                        plain_bytes(4))
        .seconds;
  };
  EXPECT_DOUBLE_EQ(seconds("tree"), 6 + 6 * 0.125);
  EXPECT_DOUBLE_EQ(seconds("copper"), 5 + 6 * 0.125);
}

// An addend is rounded at most once per level and once in the result, by 2^-11 of a partial sum or
// by 2^-25 if that is subnormal. One more rounding covers the float32 sums and second-order terms.
TEST(CopperTest, Copper16IsWithinItsBound) {
  const std::unique_ptr<Codec> codec = find_codec("fp16").make({});
  for (const int levels : {1, 2, 3, 4}) {
    const int count = 1 << levels;
    const auto data = random_floats(count, 300);
    auto sums = data;
    run_serially<float>(make_collective("copper", {count, 300, {}, {}}), sums,
                        [&codec](float* block, int64_t n) { pass_through(*codec, block, n); });
    EXPECT_EQ(std::ranges::count(sums, sums[0]), count);
    for (std::size_t i = 0; i < sums[0].size(); ++i) {
      double exact = 0;
      double magnitude = 0;
      for (const std::vector<float>& member : data) {
        exact += member[i];
        magnitude += std::abs(member[i]);
      }
      EXPECT_NEAR(sums[0][i], exact, (levels + 2) * 0x1p-11 * magnitude + count * 0x1p-25);
    }
  }
}

}  // namespace
}  // namespace millrace
