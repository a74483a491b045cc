#include <gtest/gtest.h>

#include "millrace/methods/tune/comparison.h"
#include "tests/methods/tune/synthetic_cost.h"

namespace millrace::tune {
namespace {

// The searches exploit structure where there is some: all tasks share one synthetic cost function.
// The gains on real kernels, which `millrace tune --compare` measures, can be smaller.
TEST(SearchComparison, TheModelAndTransferLearnASyntheticCost) {
  std::vector<TuningRecord> history;
  for (const KernelTask& other :
       {product(256, 512, 512), product(1024, 256, 768), product(384, 1024, 2048)}) {
    history.push_back({other, random_search(avx2_space(other), synthetic_cost(other), {192})});
  }
  const KernelTask task = product(512, 768, 1024);
  const ScheduleSpace space = avx2_space(task);
  const ScheduleCost cost = synthetic_cost(task);
  double best_s = INFINITY;
  for (int64_t index = 0; index < space.size(); ++index) {
    best_s = std::min(best_s, cost(space.at(index)));
  }

  const SearchComparison result = compare_searches(space, cost, 112, 5, history);
  const auto named = [&result](const std::string& name) {
    return *std::ranges::find(result.searches, name, &SearchResult::name);
  };
  ASSERT_EQ(result.searches.size(), 5U);
  const SearchResult rank = named("rank");
  EXPECT_GE(rank.share_reached * best_s / result.best.seconds, 0.95);
  EXPECT_GE(named("random").trials_to_95, 1.5 * rank.trials_to_95);
  EXPECT_GE(named("genetic").trials_to_95, 1.5 * rank.trials_to_95);
  EXPECT_LE(named("transfer").trials_to_90, rank.trials_to_90 / 2);
  EXPECT_GE(result.rank_spearman, 0.7);
  EXPECT_GE(result.regression_spearman, 0.7);
}

}  // namespace
}  // namespace millrace::tune
