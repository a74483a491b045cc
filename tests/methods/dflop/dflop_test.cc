// The data-aware profile, its simulation, and the planner that uses both.
#include <gmock/gmock.h>

#include <algorithm>
#include <limits>
#include <memory>

#include "millrace/base/error.h"
#include "millrace/base/random.h"
#include "millrace/methods/dflop/size_profile.h"
#include "millrace/planning/planner/internal/given_stages.h"
#include "tests/planning/planner/planner_testing.h"

namespace millrace::testing {
namespace {

constexpr int kEncoderLayers = 4;
constexpr int kVlmLayers = 12;
constexpr int64_t kVlmBatch = 64;

// Pareto distributions with index 1, as in the dataset captioned-images.
std::vector<SampleSize> heavy_tailed_sizes(uint64_t seed, int64_t count) {
  const RandomKey key(seed);
  const auto draw = [&key](int64_t i) {
    return std::min(1 / (1 - key.uniform(static_cast<uint64_t>(i))), 32.0);
  };
  std::vector<SampleSize> sizes;
  for (int64_t i = 0; i < count; ++i) {
    const auto images = static_cast<int64_t>(draw(2 * i));
    sizes.push_back({images, static_cast<int64_t>(8 * draw(2 * i + 1)) + 2 * images - 1});
  }
  return sizes;
}

SizeTotals totals_of(const std::vector<SampleSize>& sizes) {
  SizeTotals totals;
  for (const SampleSize& size : sizes) {
    totals.add(size);
  }
  return totals;
}

double true_seconds(int layer, const SizeTotals& totals, double image_s) {
  return 2e-4 + (layer < kEncoderLayers ? image_s * totals.images
                                        : 3e-5 * totals.tokens + 4e-8 * totals.token_pairs);
}

// A profiled model. Each measurement is off by up to `noise`, and a layer saves 1000 bytes per
// image or token.
struct ProfiledVlm {
  explicit ProfiledVlm(double image_s, double noise = 0) {
    const std::vector<SampleSize> sizes = heavy_tailed_sizes(1, 4096);
    const RandomKey key(2);
    uint64_t draws = 0;
    for (const std::vector<std::size_t>& chosen : choose_probes(sizes, kVlmBatch)) {
      SizeProbe probe{{}, chain(std::vector<Layer>(kVlmLayers, {0, 400'000, 10'000}))};
      for (const std::size_t i : chosen) {
        probe.totals.add(sizes[i]);
      }
      for (int l = 0; l < kVlmLayers; ++l) {
        LayerProfile& layer = probe.profile.layers[static_cast<std::size_t>(l)];
        const double error = noise * (2 * key.uniform(draws++) - 1);
        layer.forward_s = true_seconds(l, probe.totals, image_s) * (1 + error) / 3;
        layer.input_gradient_s = layer.weight_gradient_s = layer.forward_s;
        layer.stash_bytes = static_cast<int64_t>(
            1000 * (l < kEncoderLayers ? probe.totals.images : probe.totals.tokens));
      }
      probes.push_back(probe);
    }
    load.weights = {kEncoderLayers, kEncoderLayers * image_s, 8 * 3e-5, 8 * 4e-8};
    load.balanced = true;
    load.layers = fit_durations(probes, kEncoderLayers);
    load.mean = totals_of(sizes).times(1.0 / 4096);
    for (uint64_t step = 0; step < 9; ++step) {
      load.steps.push_back(heavy_tailed_sizes(10 + step, kVlmBatch));
    }
    profile = mean_profile(probes, load, kVlmBatch);
  }

  PlanRequest request(int workers) const {
    PlanRequest asked{profile, cluster, workers, {}, {}, false};
    asked.run.load = std::make_shared<SizedLoad>(load);
    asked.encoder_layers = kEncoderLayers;
    return asked;
  }

  // The fastest of these stages over all microbatch counts.
  double best_step_s(const std::vector<int>& ends, const std::vector<int>& replicas) const {
    Plan plan = internal::plan_of_runs(profile, ends, replicas);
    plan.workers = plan.num_used_ranks();
    const PlanSimulation run = request(plan.workers).run;
    double best_s = std::numeric_limits<double>::infinity();
    for (; plan.microbatches <= kVlmBatch / plan.max_replicas(); ++plan.microbatches) {
      best_s = std::min(best_s, simulate_plan(plan, profile, cluster, kVlmBatch, run).step_s);
    }
    return best_s;
  }

  std::vector<SizeProbe> probes;
  SizedLoad load;
  Profile profile;
  Cluster cluster = flat(8, 1e9);
};

TEST(SizeProfile, PredictsHeldOutSamplesWithinATenthFromNoisyProbes) {
  const ProfiledVlm vlm(1e-3, 0.05);
  for (const SampleSize& size : heavy_tailed_sizes(3, 500)) {
    const SizeTotals totals = totals_of({size});
    for (const auto& [first, end] : {std::pair(0, kEncoderLayers), {kEncoderLayers, kVlmLayers}}) {
      double predicted_s = 0;
      double true_s = 0;
      for (int l = first; l < end; ++l) {
        predicted_s += vlm.load.layers[static_cast<std::size_t>(l)].seconds(totals);
        true_s += true_seconds(l, totals, 1e-3);
      }
      EXPECT_NEAR(predicted_s / true_s, 1, 0.1) << size.images << " images, " << size.tokens;
    }
  }
}

TEST(SizeProfile, TheMeanProfileScalesWithTheSamples) {
  const ProfiledVlm vlm(1e-3);
  const Profile profile = with_samples(vlm.profile, 8);
  const SizeTotals totals = vlm.load.mean.times(8);
  EXPECT_NEAR(profile.layers.front().compute_s() / true_seconds(0, totals, 1e-3), 1, 1e-6);
  EXPECT_NEAR(profile.layers.back().compute_s() / true_seconds(11, totals, 1e-3), 1, 1e-6);
  // Bytes are rounded down twice.
  EXPECT_NEAR(static_cast<double>(profile.layers.front().stash_bytes), 1000 * totals.images, 2);
  EXPECT_NEAR(static_cast<double>(profile.layers.back().stash_bytes), 1000 * totals.tokens, 2);
}

// Two replicas, and samples of 5, 3, 2 and 2 seconds: 8 against 4 in order, 7 against 5 balanced.
TEST(SizedSimulation, AStepWaitsForTheLargestMicrobatch) {
  Profile profile = chain({{12, 0, 0}});
  profile.samples_per_microbatch = 4;
  profile.layers[0].stash_bytes = 1200;
  Plan plan = internal::plan_of_runs(profile, {1}, {2});
  plan.workers = 2;
  SizedLoad load;
  load.layers = {{.per_token_s = 1}};
  load.mean = {.samples = 1, .tokens = 3};
  load.steps = std::vector(3, std::vector<SampleSize>{{0, 5}, {0, 3}, {0, 2}, {0, 2}});
  const auto simulated = [&] {
    return simulate_plan(plan, profile, flat(2, 1e9), 4,
                         {.load = std::make_shared<SizedLoad>(load)});
  };
  EXPECT_NEAR(simulated().step_s, 8, 1e-9);
  EXPECT_EQ(simulated().ranks[0].peak_stash_bytes, 800);
  load.balanced = true;
  EXPECT_NEAR(simulated().step_s, 7, 1e-9);
}

TEST(Dflop, GivesTheHeavierPartMoreRanks) {
  for (const auto& [image_s, expected] : {std::pair(1e-2, 3), {2.2e-4, 1}}) {
    const ProfiledVlm vlm(image_s);
    PlanRequest request = vlm.request(4);
    request.refuses = [](const Plan& candidate) {
      const bool separate = std::ranges::any_of(
          candidate.stages, [](const PlanStage& stage) { return stage.layers.back() == "l3"; });
      return separate ? std::nullopt : std::optional<std::string>("shared");
    };
    const Plan plan = make_plan("dflop", request);
    int layers = 0;
    int encoder_ranks = 0;
    for (std::size_t s = 0; layers < kEncoderLayers; ++s) {
      layers += static_cast<int>(plan.stages[s].layers.size());
      encoder_ranks += static_cast<int>(plan.stages[s].ranks.size());
    }
    EXPECT_EQ(layers, kEncoderLayers) << shape(plan);
    EXPECT_EQ(encoder_ranks, expected) << shape(plan);
  }
}

// Data parallelism, and every separate layout on at most 5 ranks, with even cuts within a part.
TEST(Dflop, IsWithinATenthOfTheExhaustiveSimulatedBest) {
  const ProfiledVlm vlm(1e-3);
  double best_s = vlm.best_step_s({kVlmLayers}, {5});
  for (int code = 0; code < 256; ++code) {
    const int encoder_stages = 1 + code % 4;
    const int encoder_replicas = 1 + code / 4 % 4;
    const int stages = 1 + code / 16 % 4;
    const int replicas = 1 + code / 64;
    if (encoder_stages * encoder_replicas + stages * replicas > 5) {
      continue;
    }
    std::vector<int> ends;
    std::vector<int> ranks;
    for (int s = 1; s <= encoder_stages; ++s) {
      ends.push_back(kEncoderLayers * s / encoder_stages);
      ranks.push_back(encoder_replicas);
    }
    for (int s = 1; s <= stages; ++s) {
      ends.push_back(kEncoderLayers + (kVlmLayers - kEncoderLayers) * s / stages);
      ranks.push_back(replicas);
    }
    best_s = std::min(best_s, vlm.best_step_s(ends, ranks));
  }
  EXPECT_LE(make_plan("dflop", vlm.request(5)).objective_s, 1.1 * best_s);
}

TEST(Dflop, SharesTheRanksWhereThatIsFaster) {
  const ProfiledVlm vlm(1e-3);
  EXPECT_EQ(shape(make_plan("dflop", vlm.request(2))), "12x2");
}

// The language model has a layer that only fits in halves, and three workers have no shared degree.
TEST(Dflop, GivesEachPartItsOwnTensorDegree) {
  ProfiledVlm vlm(1e-3);
  vlm.profile.layers.back().parameter_bytes = 100'000'000;
  vlm.profile.layers.back().most_parts = 2;
  vlm.cluster.memory_bytes = 200e6;
  PlanRequest request = vlm.request(3);
  request.microbatches = 4;
  const Plan plan = make_plan("dflop", request);
  ASSERT_EQ(shape(plan), "4x1 8x2");
  EXPECT_EQ(plan.parts_of(0), 1);
  EXPECT_EQ(plan.parts_of(1), 2);
  EXPECT_THAT(plan.stages[1].ranks, ::testing::ElementsAre(0, 1));
  request.splits = false;
  EXPECT_THROW(make_plan("dflop", request), Error);
}

// The model's state takes 14.4 MB. The baseline is four stages of equal time with two replicas.
TEST(Dflop, BeatsASharedPipelineWithRandomMicrobatchesOnEightWorkers) {
  ProfiledVlm vlm(1e-3);
  for (LayerProfile& layer : vlm.profile.layers) {
    layer.most_parts = 2;
  }
  vlm.cluster.memory_bytes = 14e6;
  const double own_s = make_plan("dflop", vlm.request(8)).objective_s;
  vlm.load.balanced = false;
  PlanRequest shared = vlm.request(8);
  shared.stages = 4;
  shared.splits = false;
  shared.encoder_layers = 0;
  EXPECT_GE(make_plan("dflop", shared).objective_s, 1.3 * own_s);
}

TEST(Dflop, KeepsRestrictionsAndSaysWhyThereIsNoPlan) {
  ProfiledVlm vlm(1e-3);
  PlanRequest request = vlm.request(4);
  request.replicas = {1, 2};
  request.microbatches = 5;
  const Plan plan = make_plan("dflop", request);
  EXPECT_EQ(shape(plan), "4x1 8x2");
  EXPECT_EQ(plan.microbatches, 5);
  EXPECT_EQ(shape(make_plan("dflop", vlm.request(1))), "12x1");

  const auto planning = [&request] { make_plan("dflop", request); };
  vlm.cluster.memory_bytes = 1000;
  EXPECT_THAT(planning, ::testing::ThrowsMessage<Error>(::testing::HasSubstr("needs")));
  request.schedule = "pipedream";
  EXPECT_THAT(planning, ::testing::ThrowsMessage<Error>(::testing::HasSubstr("flush")));
}

}  // namespace
}  // namespace millrace::testing
