#include "millrace/methods/tune/search.h"

#include <gmock/gmock.h>

#include <set>

#include "millrace/methods/tune/annealing.h"
#include "millrace/methods/tune/comparison.h"
#include "millrace/methods/tune/tune_task.h"
#include "tests/methods/tune/synthetic_cost.h"

namespace millrace::tune {
namespace {

using ::testing::ElementsAre;

TEST(Search, EachTriesAWholeSmallSpaceOnceAndRepeatsItself) {
  const KernelTask task = product(8, 8, 8);
  const ScheduleSpace space = avx2_space(task);
  const ScheduleCost cost = synthetic_cost(task);
  const auto all_three = [&](uint64_t seed) {
    const SearchBudget budget{1000, seed};
    return std::vector{random_search(space, cost, budget), genetic_search(space, cost, budget),
                       model_search(space, cost, budget)};
  };
  for (const std::vector<Trial>& trials : all_three(1)) {
    std::set<KernelKnobs> distinct;
    for (const Trial& trial : trials) {
      distinct.insert(trial.knobs);
    }
    EXPECT_EQ(std::ssize(trials), space.size());
    EXPECT_EQ(std::ssize(distinct), space.size());
  }
  EXPECT_EQ(all_three(1), all_three(1));
  EXPECT_NE(all_three(1), all_three(2));
}

TEST(Search, TheFirstBatchTriesAnAlgorithmThatHasFewSchedules) {
  const ScheduleSpace space =
      avx2_space(convolution(TunedOperator::kConvForward, 64, 20, 50, {.size = 14, .kernel = 5}));
  const auto is_winograd = [](const Trial& trial) { return trial.knobs[0] == 1; };
  for (uint64_t seed = 1; seed <= 5; ++seed) {
    const std::vector<Trial> trials =
        model_search(space, [](const KernelKnobs&) { return 1.0; }, {16, seed});
    EXPECT_TRUE(std::ranges::any_of(trials, is_winograd)) << seed;
    EXPECT_FALSE(std::ranges::all_of(trials, is_winograd)) << seed;
  }
}

TEST(Search, AnnealingFindsTheExhaustiveBestThatAreNotExcluded) {
  const KernelTask task = product(96, 128, 256);
  const ScheduleSpace space = avx2_space(task);
  const auto score_of = [&, cost = synthetic_cost(task)](int64_t index) {
    return static_cast<float>(-10 * cost(space.at(index)));
  };
  std::vector<ScoredSchedule> all;
  for (int64_t index = 0; index < space.size(); ++index) {
    all.push_back({score_of(index), index});
  }
  std::sort(all.rbegin(), all.rend());
  const ScoreFunction scores = [&](const std::vector<int64_t>& indices) {
    std::vector<float> result(indices.size());
    std::ranges::transform(indices, result.begin(), score_of);
    return result;
  };
  EXPECT_THAT(Annealer(space, RandomKey(1)).best(scores, 3, {all[1].index}),
              ElementsAre(all[0], all[2], all[3]));
}

TEST(Search, DiversityOutweighsOnlyASmallLossOfScore) {
  const ScheduleSpace space = avx2_space(product(96, 128, 256));
  const int64_t far = space.size() - 1;  // differs from 0 in seven knobs, and 1 in one
  EXPECT_THAT(pick_diverse(space, {{10, 0}, {9, 1}, {4, far}}, 2), ElementsAre(0, far));
  EXPECT_THAT(pick_diverse(space, {{10, 0}, {9, 1}, {2, far}}, 2), ElementsAre(0, 1));
}

TEST(Search, SpearmanGivesTiesTheirMeanRank) {
  EXPECT_DOUBLE_EQ(spearman({1, 2, 3}, {9, 5, 0}), -1);
  EXPECT_DOUBLE_EQ(spearman({1, 2, 3, 4, 5}, {5, 6, 7, 8, 7}), 8 / std::sqrt(95.0));
  EXPECT_EQ(spearman({1, 2, 3}, {4, 4, 4}), 0);
}

TEST(Search, TransferGuidesTheFirstTrialsOnceTheHistoryHas500) {
  const KernelTask task = product(512, 768, 1024);
  const KernelTask other = product(256, 512, 512);
  const auto best_s = [&](int64_t history_trials) {
    const TuningRecord record{
        other, random_search(avx2_space(other), synthetic_cost(other), {history_trials})};
    const std::vector<Trial> trials =
        model_search(avx2_space(task), synthetic_cost(task), {8}, {record});
    return std::ranges::min(trials, {}, &Trial::seconds).seconds;
  };
  EXPECT_EQ(best_s(499), best_s(0));
  EXPECT_LT(best_s(500), 0.9 * best_s(0));
}

TEST(Search, WithoutXgboostTheErrorSaysWhatToInstall) {
  try {
    open_xgboost({"libmillrace_no_such_library.so"});
    ADD_FAILURE();
  } catch (const Error& error) {
    EXPECT_EQ(error.code(), ErrorCode::kUnsupported);
    EXPECT_THAT(error.message(), ::testing::HasSubstr("apt-get install libxgboost-dev"));
  }
}

TEST(Winner, ALuckyTrialLosesTheSecondMeasurement) {
  const std::vector<Trial> trials = {{{1}, 0.5}, {{2}, 1.0}, {{3}, 2.0}};
  const ScheduleCost cost = [](const KernelKnobs& knobs) { return knobs[0] == 2 ? 1.0 : 2.0; };
  EXPECT_EQ(pick_winner(trials, cost), KernelKnobs{2});
}

TEST(Winner, IsUsedOnlyIfItBeatsBothRivalsClearlyAndSteadily) {
  const auto is_used = [](const std::vector<double>& own_s, double default_s, double library_s) {
    const KernelKnobs winner{1};
    std::size_t calls = 0;
    TuningRecord record{product(8, 8, 8)};
    confirm_winner(
        winner,
        [&](const KernelKnobs& knobs) {
          return knobs == winner ? own_s[calls++ % own_s.size()] : default_s;
        },
        [&] { return library_s; }, record);
    EXPECT_EQ(record.default_s, default_s);
    EXPECT_EQ(record.library_s, library_s);
    return record.used;
  };
  EXPECT_TRUE(is_used({1}, 1.04, 1.04));
  EXPECT_FALSE(is_used({1}, 1.02, 2));
  EXPECT_FALSE(is_used({1}, 2, 1.02));
  EXPECT_TRUE(is_used({1, 1, 1, 1, 1, 3}, 2, 2));
  EXPECT_FALSE(is_used({1, 1, 3}, 2, 2));
}

TEST(SpeedsUpSteps, FindsASmallGainAndDoesNotTakeDriftForOne) {
  const auto is_faster = [](double tuned_share, double drift) {
    double untuned_s = 1;
    return speeds_up_steps([&](bool tuned) {
      untuned_s *= drift;
      return tuned ? tuned_share * untuned_s : untuned_s;
    });
  };
  for (const double drift : {0.99, 1.0, 1.01}) {
    EXPECT_TRUE(is_faster(0.98, drift)) << drift;
    EXPECT_FALSE(is_faster(1, drift)) << drift;
    EXPECT_FALSE(is_faster(1.02, drift)) << drift;
  }
}

}  // namespace
}  // namespace millrace::tune
