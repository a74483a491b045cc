#include "millrace/methods/tune/space.h"

#include <gtest/gtest.h>

#include <set>

#include "millrace/methods/tune/features.h"
#include "tests/methods/tune/synthetic_cost.h"

namespace millrace::tune {
namespace {

const KernelTask kResnetConv =
    convolution(TunedOperator::kConvForward, 16, 128, 128, {28, 3, 1, 1});

int differing_knobs(const KernelKnobs& first, const KernelKnobs& second) {
  int count = 0;
  for (std::size_t k = 0; k < first.size(); ++k) {
    count += first[k] != second[k] ? 1 : 0;
  }
  return count;
}

TEST(ScheduleSpace, HasThousandsOfDistinctSchedules) {
  for (const KernelTask& task : {product(128, 256, 256), kResnetConv}) {
    const ScheduleSpace space = avx2_space(task);
    std::set<KernelKnobs> distinct;
    for (int64_t index = 0; index < space.size(); ++index) {
      distinct.insert(space.at(index));
    }
    EXPECT_EQ(std::ssize(distinct), space.size());
    EXPECT_GE(space.size(), 5000);
  }
}

TEST(ScheduleSpace, OffersWinogradOnlyWhereItAppliesAndIsAllowed) {
  const auto has_winograd = [](const KernelTask& task) {
    const ScheduleSpace space = avx2_space(task);
    return kernels::conv_schedule(space.at(space.size() - 1)).winograd;
  };
  kernels::ConvTask forbidden = kernels::conv_task(kResnetConv);
  forbidden.allows_winograd = false;
  EXPECT_TRUE(has_winograd(kResnetConv));
  EXPECT_FALSE(has_winograd(kernels::kernel_task(forbidden)));
  EXPECT_FALSE(has_winograd(convolution(TunedOperator::kConvForward, 16, 8, 8, {28, 3, 2, 1})));
}

TEST(ScheduleSpace, ANeighbourDiffersInOneKnobOrInTheAlgorithm) {
  const ScheduleSpace space = avx2_space(kResnetConv);
  RandomStream random{RandomKey(1)};
  int switches = 0;
  for (int64_t step = 0, index = 0; step < 1000; ++step) {
    const KernelKnobs before = space.at(index);
    index = space.neighbour(index, random);
    if (before[0] != space.at(index)[0]) {
      ++switches;
    } else {
      EXPECT_EQ(differing_knobs(before, space.at(index)), 1);
    }
  }
  EXPECT_GT(switches, 1);
}

TEST(ScheduleSpace, AChildHasEachKnobFromAParent) {
  const ScheduleSpace space = avx2_space(product(128, 256, 256));
  RandomStream random{RandomKey(1)};
  const KernelKnobs first = space.at(0);
  const KernelKnobs last = space.at(space.size() - 1);
  std::set<KernelKnobs> children;
  for (int i = 0; i < 100; ++i) {
    const KernelKnobs child = space.at(space.crossover(0, space.size() - 1, random));
    EXPECT_EQ(differing_knobs(child, first) + differing_knobs(child, last), 7);
    children.insert(child);
  }
  EXPECT_EQ(children.size(), 8U);
}

TEST(ScheduleFeatures, AreFiniteAndEquallyManyForEveryTask) {
  std::set<std::size_t> counts;
  for (const KernelTask& task :
       {product(1, 1, 1), product(100, 7, 3000), kResnetConv,
        convolution(TunedOperator::kConvInputGradient, 1, 1, 5, {4, 5, 1, 2}),
        convolution(TunedOperator::kConvWeightGradient, 2, 3, 5, {9, 3, 1, 0})}) {
    const ScheduleSpace space = avx2_space(task);
    for (int64_t index = space.size() - 1; index >= 0; index -= 17) {
      const std::vector<float> features =
          schedule_features(task, space.at(index), space.registers());
      EXPECT_TRUE(std::ranges::all_of(features, [](float value) { return std::isfinite(value); }));
      counts.insert(features.size());
    }
  }
  EXPECT_EQ(counts.size(), 1U);
}

}  // namespace
}  // namespace millrace::tune
