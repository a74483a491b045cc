#include "millrace/methods/accept/observe_run.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <cmath>

#include "tests/base/caught.h"
#include "tests/methods/accept/latency_testing.h"

namespace millrace {
namespace {

using testing::kLatencySamples;
using testing::known_layers;

// Cuts the profile's layers into so many stages, on as many ranks.
Plan plan_of(const Profile& profile, int stages) {
  Plan plan;
  plan.workers = stages;
  plan.stages.resize(static_cast<std::size_t>(stages));
  for (std::size_t l = 0; l < profile.layers.size(); ++l) {
    plan.stages[l * static_cast<std::size_t>(stages) / profile.layers.size()].layers.push_back(
        profile.layers[l].name);
  }
  for (int s = 0; s < stages; ++s) {
    plan.stages[static_cast<std::size_t>(s)].ranks = {s};
  }
  return plan;
}

// Of a device on which everything takes twice as long, and each FLOP a little more.
double on_device(const LayerProfile& layer, LayerPass pass) {
  const double base_s = seconds_of(layer, pass);
  return base_s == 0 ? 0 : 2 * base_s + 3e-11 * pass_flops(layer, kLatencySamples, pass);
}

// Three microbatches of each stage, the first one slow; `wait_s` is part of each event.
Trace trace_of(const Profile& profile, const Plan& plan, bool halves, double wait_s) {
  Trace trace;
  for (int s = 0; s < plan.num_stages(); ++s) {
    std::array<double, kLayerPasses.size()> sums{};
    for (const LayerProfile& layer : profile.layers) {
      const std::vector<std::string>& own = plan.stages[static_cast<std::size_t>(s)].layers;
      for (std::size_t p = 0; p < sums.size(); ++p) {
        sums[p] += std::count(own.begin(), own.end(), layer.name) > 0
                       ? on_device(layer, kLayerPasses[p])
                       : 0;
      }
    }
    RankTrace rank;
    rank.rank = s;
    rank.stages = {s};
    double now_s = 0;
    for (int64_t m = 0; m < 3; ++m) {
      const auto add = [&](ActionKind kind, double seconds) {
        const double end_s = now_s + (m == 0 ? 5 : 1) * seconds + wait_s;
        rank.events.push_back({Action::of(kind, s, m), now_s, end_s, wait_s, 0});
        now_s = end_s;
      };
      add(ActionKind::kForward, sums[0]);
      if (halves) {
        add(ActionKind::kInputGradient, sums[1]);
        add(ActionKind::kWeightGradient, sums[2]);
      } else {
        add(ActionKind::kBackward, sums[1] + sums[2]);
      }
    }
    trace.ranks.push_back(std::move(rank));
  }
  return trace;
}

double mean_error(const DeviceFit& fit, const Profile& profile) {
  double sum = 0;
  double times = 0;
  for (const LayerProfile& layer : profile.layers) {
    for (const LayerPass pass : kLayerPasses) {
      const double base_s = seconds_of(layer, pass);
      if (base_s > 0) {
        sum += std::abs(fit.predict(layer, kLatencySamples, pass, base_s) / on_device(layer, pass) -
                        1);
        ++times;
      }
    }
  }
  return sum / times;
}

TEST(ObserveRun, StagesOfARunTellOfLayersThatNobodyMeasured) {
  const Profile profile = known_layers(12, 1);
  const Plan plan = plan_of(profile, 4);
  for (const bool halves : {false, true}) {
    DeviceFit fit;
    const double before = mean_error(fit, profile);
    const std::vector<ObservedStage> stages =
        measured_stages(plan, trace_of(profile, plan, halves, 1e-3));
    EXPECT_EQ(observe_stages(fit, profile, stages), halves ? 12 : 8);
    EXPECT_GT(before, 0.5);
    EXPECT_LT(mean_error(fit, profile), 0.05) << halves;
  }
}

TEST(ObserveRun, OneStageIsAScale) {
  const Profile profile = known_layers(12, 1);
  const Plan plan = plan_of(profile, 1);
  DeviceFit fit;
  const double before = mean_error(fit, profile);
  observe_stages(fit, profile, measured_stages(plan, trace_of(profile, plan, false, 0)));
  EXPECT_EQ(fit.num_observations(), 2U);
  EXPECT_LT(mean_error(fit, profile), before / 2);
}

TEST(ObserveRun, TakesTheMedianWithoutWaitsAndWithoutWhatIsRecomputed) {
  Plan plan;
  plan.stages = {{{"a"}, {0}}};
  plan.recompute = Recompute::kStage;
  Trace trace;
  RankTrace rank;
  rank.events = {{Action::of(ActionKind::kForward, 0, 0), 0, 9, 0, 0},
                 {Action::of(ActionKind::kForward, 0, 1), 9, 12, 1, 0},
                 {Action::range(ActionKind::kForward, 0, 2, 5), 12, 20, 0, 0},
                 {Action::of(ActionKind::kBackward, 0, 0), 20, 27, 0, 0},
                 {Action::of(ActionKind::kStep, 0, kNone), 27, 99, 0, 0}};
  trace.ranks = {rank};
  const std::vector<ObservedStage> stages = measured_stages(plan, trace);
  ASSERT_EQ(stages.size(), 1U);
  EXPECT_THAT(stages[0].layers, ::testing::ElementsAre("a"));
  EXPECT_DOUBLE_EQ(stages[0].forward_s, 2);
  EXPECT_DOUBLE_EQ(stages[0].backward_s, 5);
  EXPECT_EQ(stages[0].input_gradient_s, 0);
  EXPECT_EQ(stages[0].weight_gradient_s, 0);
}

TEST(ObserveRun, RefusesAnotherModelAndSplitLayers) {
  DeviceFit fit;
  const Error error = caught([&] {
    observe_stages(fit, known_layers(3, 1), {{.layers = {"elsewhere"}, .forward_s = 1}});
  });
  EXPECT_EQ(error.code(), ErrorCode::kInvalidArgument);
  EXPECT_THAT(error.message(), ::testing::HasSubstr("elsewhere"));
  Plan plan;
  plan.split_parts = 2;
  EXPECT_THAT(caught([&] { measured_stages(plan, {}); }).message(),
              ::testing::HasSubstr("tensor parallelism of degree 2"));
}

}  // namespace
}  // namespace millrace
