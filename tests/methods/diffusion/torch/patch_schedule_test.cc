#include "millrace/methods/diffusion/torch/patch_schedule.h"

#include <gtest/gtest.h>

#include <array>
#include <vector>

namespace millrace {
namespace {

constexpr int64_t kScheduleTokens = 60;  // divisible by 1 to 6 patches
constexpr int64_t kScheduleSteps = 20;

double efficiency_of(int stages, int patches, int64_t warmup_steps) {
  return simulated_efficiency(
      patch_schedule(kScheduleTokens, patches, kScheduleSteps, warmup_steps), stages);
}

TEST(PatchSchedule, APatchWaitsOnlyForItsOwnPreviousStep) {
  std::vector<std::array<int64_t, 4>> found;
  for (const PatchPass& pass : patch_schedule(5, 2, 4, 2)) {
    found.push_back(
        {pass.step, pass.tokens.begin, pass.tokens.end, static_cast<int64_t>(pass.prerequisites)});
  }
  const std::vector<std::array<int64_t, 4>> expected = {{0, 0, 5, 0}, {1, 0, 5, 1}, {2, 0, 2, 2},
                                                        {2, 2, 5, 2}, {3, 0, 2, 3}, {3, 2, 5, 4}};
  EXPECT_EQ(found, expected);
}

TEST(PatchSchedule, EfficiencyIsThePapersWithEnoughPatches) {
  for (int stages = 1; stages <= 6; ++stages) {
    for (int patches = stages; patches <= 6; ++patches) {
      const auto work = static_cast<double>(patches * kScheduleSteps);
      EXPECT_DOUBLE_EQ(efficiency_of(stages, patches, 0), work / (work + stages - 1));
      // A warm-up step keeps one stage busy at a time.
      EXPECT_DOUBLE_EQ(efficiency_of(stages, patches, 3),
                       work / (work + (3 * patches + 1) * (stages - 1)));
    }
  }
}

TEST(PatchSchedule, FewerPatchesThanStagesStallInEveryStep) {
  for (int stages = 2; stages <= 6; ++stages) {
    for (int patches = 1; patches < stages; ++patches) {
      EXPECT_DOUBLE_EQ(efficiency_of(stages, patches, 0),
                       static_cast<double>(patches * kScheduleSteps) /
                           static_cast<double>(stages * kScheduleSteps + patches - 1));
    }
  }
}

}  // namespace
}  // namespace millrace
