#include "millrace/planning/planner/placement/layer_placement.h"

#include <gmock/gmock.h>

#include <algorithm>
#include <limits>
#include <optional>
#include <utility>
#include <vector>

#include "millrace/planning/planner/memory/fit.h"
#include "millrace/planning/planner/plan_run.h"
#include "millrace/planning/schedule/placed_schedules.h"
#include "millrace/planning/schedule/registry.h"
#include "millrace/planning/sim/held_memory.h"
#include "tests/planning/planner/planner_testing.h"

namespace millrace {
namespace {

constexpr int kPlacedBlocks = 20;
constexpr int64_t kPlacedBlockBytes = 1000000;

// `profile` is that of the whole batch.
PlanRequest placement_request(const Profile& profile, const Cluster& cluster, const char* schedule,
                              std::optional<int> microbatches = {}) {
  PlanRequest request{profile, cluster, cluster.num_devices(), {}, {}};
  request.schedule = schedule;
  request.microbatches = microbatches;
  request.run.optimizer_buffers = 2;
  return request;
}

// A lookup, equal blocks, and a head that takes as long as four of them.
Profile placed_transformer() {
  std::vector<testing::Layer> layers(kPlacedBlocks + 2, {1, kPlacedBlockBytes, 1000});
  layers.front().compute_s = 0.01;
  layers.back().compute_s = 4;
  Profile profile = testing::chain(layers);
  for (LayerProfile& layer : profile.layers) {
    layer.input_gradient_s = layer.weight_gradient_s = layer.forward_s;
    layer.stash_bytes = kPlacedBlockBytes / 10;
  }
  return profile;
}

TEST(LayerPlacement, IsWithinTwoPercentOfTheBestCutOnUnequalDevices) {
  const Profile profile = with_samples(placed_transformer(), 16);
  for (const std::vector<double>& speeds :
       {std::vector{1.0, 1.0, 1.0}, {1.0, 0.5, 1.0}, {1.0, 3.0, 0.4}}) {
    for (const char* schedule : {kPlacedOneFOneB, kPlacedGpipe}) {
      Cluster cluster = testing::flat(3, 1e5);
      cluster.relative_speed = speeds;
      const PlanRequest request = placement_request(profile, cluster, schedule, 16);
      double best_s = std::numeric_limits<double>::infinity();
      for (int first = 1; first < kPlacedBlocks; ++first) {
        for (int second = 1; first + second <= kPlacedBlocks; ++second) {
          std::vector<int> devices(profile.layers.size());
          std::fill_n(std::fill_n(devices.begin() + 1, first, 1), second, 2);
          best_s = std::min(best_s, schedule_placed_layers(request, devices).step_s);
        }
      }
      const SimulatedPlan found = place_layers(request);
      EXPECT_LE(found.step_s, 1.02 * best_s) << schedule << " " << speeds[1];
      EXPECT_EQ(found.devices.front() + found.devices.back(), 0);
    }
  }
}

// As in a convolutional network, activations shrink only every few layers.
TEST(LayerPlacement, FindsDistantCutsWithSmallActivationsOnASlowLink) {
  constexpr int kLayers = 30;
  std::vector<testing::Layer> layers(kLayers);
  for (int layer = 0; layer < kLayers; ++layer) {
    layers[layer] = {1, 1000, int64_t{64000} >> (layer / 6)};
  }
  const Profile profile = with_samples(testing::chain(layers), 8);
  for (const double bandwidth : {1e2, 1e3, 1e4}) {
    const Cluster cluster = testing::flat(2, bandwidth);
    const PlanRequest request = placement_request(profile, cluster, "1f1b", 8);
    double best_s = std::numeric_limits<double>::infinity();
    for (int begin = 1; begin < kLayers; ++begin) {
      for (int end = begin + 1; end < kLayers; ++end) {
        std::vector<int> devices(kLayers);
        std::fill(devices.begin() + begin, devices.begin() + end, 1);
        best_s = std::min(best_s, schedule_placed_layers(request, devices).step_s);
      }
    }
    EXPECT_LE(place_layers(request).step_s, 1.02 * best_s) << bandwidth;
  }
}

TEST(LayerPlacement, TwoDevicesThatShareTheEndsAreNearlyTwiceAsFast) {
  const Profile profile = with_samples(placed_transformer(), 16);
  const Cluster cluster = testing::flat(2, 1e3);  // a message takes as long as a block's forward
  const double alone_s = 16 * 3 * (kPlacedBlocks + 4);
  const SimulatedPlan found = place_layers(placement_request(profile, cluster, kPlacedOneFOneB));
  EXPECT_GT(alone_s / found.step_s, 1.8);
  EXPECT_EQ(found.plan.num_stages(), 3);
}

TEST(LayerPlacement, MemoryComesBeforeSpeed) {
  const Profile profile = with_samples(placed_transformer(), 8);
  Cluster cluster = testing::flat(2, 1e9);
  cluster.set_memory({100.0 * kPlacedBlockBytes, 14.0 * kPlacedBlockBytes});
  const SimulatedPlan found = place_layers(placement_request(profile, cluster, kPlacedOneFOneB));
  EXPECT_EQ(found.missing_bytes, 0);
  EXPECT_EQ(std::ranges::count(found.devices, 1), 3);
  cluster.set_memory({20.0 * kPlacedBlockBytes});
  EXPECT_GT(place_layers(placement_request(profile, cluster, kPlacedOneFOneB)).missing_bytes, 0);
}

TEST(LayerPlacement, AnyOrderOfRanksRunsWithoutDeadlock) {
  const Profile profile =
      with_samples(testing::chain(std::vector<testing::Layer>(6, {1, 10, 10})), 6);
  const Cluster cluster = testing::flat(3, 100);
  for (int code = 0; code < 729; code += 5) {
    std::vector<int> devices;
    for (int rest = code; devices.size() < 6; rest /= 3) {
      devices.push_back(rest % 3);
    }
    for (const char* schedule : {kPlacedOneFOneB, kPlacedGpipe}) {
      EXPECT_GT(
          schedule_placed_layers(placement_request(profile, cluster, schedule), devices).step_s, 0);
    }
  }
}

TEST(LayerPlacement, AShortChainStillUsesAnotherDevice) {
  const Profile profile = testing::chain({{}, {}});
  EXPECT_THAT(place_layers(placement_request(profile, testing::flat(3, 1e9), "1f1b")).devices,
              ::testing::ElementsAre(1, 0));
}

Profile frozen_transformer() {
  Profile profile = placed_transformer();
  for (LayerProfile& layer : profile.layers) {
    layer.frozen_bytes = std::exchange(layer.parameter_bytes, 0);
    layer.stash_bytes = kPlacedBlockBytes / 100;
  }
  return profile;
}

struct PlacedRun {
  // `blocks` is the memory of each device.
  explicit PlacedRun(const std::vector<double>& blocks,
                     const Profile& layers = frozen_transformer(), int64_t batch = 4)
      : profile(with_samples(layers, batch)),
        cluster(testing::flat(static_cast<int>(blocks.size()), 1e9)) {
    std::vector<double> bytes = blocks;
    for (double& each : bytes) {
      each *= kPlacedBlockBytes;
    }
    cluster.set_memory(bytes);
    keys.plan = "placement";
    keys.workers = cluster.num_devices();
    keys.microbatches = 4;
    limits.open_keys = {"recompute"};
    limits.run.borrows_weights = true;
    limits.run.optimizer_buffers = 2;
    limits.devices.resize(blocks.size());
    limits.placement.can_stream.assign(blocks.size(), true);
  }

  Plan plan() const { return plan_run(profile, cluster, keys, limits).plan; }
  bool fits() const { return !memory_shortage(plan().memory, cluster); }
  PlacedRun& streaming_all() {
    limits.keeps_layers_resident = false;
    return *this;
  }

  Profile profile;
  Cluster cluster;
  ParallelConfig keys;
  PlanLimits limits;
};

TEST(WeightStreaming, NothingIsStreamedIfRecomputationIsEnough) {
  EXPECT_THAT(PlacedRun({30}).plan().streamed_layers, ::testing::IsEmpty());
  const Plan tight = PlacedRun({23}, frozen_transformer(), 40).plan();
  EXPECT_THAT(tight.streamed_layers, ::testing::IsEmpty());
  EXPECT_EQ(tight.recompute, Recompute::kLayer);
}

TEST(WeightStreaming, HoldsTwoStreamedLayersAndAsManyOthersAsFit) {
  const Plan all = PlacedRun({10}).streaming_all().plan();
  EXPECT_EQ(all.streamed_layers.size(), kPlacedBlocks + 2U);
  EXPECT_EQ(all.memory[0].weight_bytes, 2 * kPlacedBlockBytes);
  EXPECT_EQ(all.recompute, Recompute::kNothing);

  PlacedRun some({10});
  EXPECT_TRUE(some.fits());
  EXPECT_EQ(some.plan().memory[0].weight_bytes, 9 * kPlacedBlockBytes);
  const std::vector<bool> streamed = streamed_flags(some.plan(), some.profile);
  EXPECT_EQ(std::ranges::count(streamed, false), 7);
  EXPECT_EQ(std::ranges::search_n(streamed, 4, true).size(), 0U) << "the gaps are uneven";

  // Resident layers leave room for the process within a given limit. A measured limit excludes
  // its heap already.
  some.limits.devices[0].process = {2 * kPlacedBlockBytes, kPlacedBlockBytes};
  EXPECT_EQ(some.plan().memory[0].weight_bytes, 6 * kPlacedBlockBytes);
  some.limits.is_memory_measured = true;
  EXPECT_EQ(some.plan().memory[0].weight_bytes, 8 * kPlacedBlockBytes);
}

TEST(WeightStreaming, AGpuKeepsItsLastLayerFirstAndRecomputes) {
  PlacedRun run({4});
  run.limits.devices[0].is_gpu = true;
  const Plan plan = run.plan();
  EXPECT_EQ(plan.streamed_layers.size(), kPlacedBlocks + 1U);
  EXPECT_FALSE(streamed_flags(plan, run.profile).back());
  EXPECT_EQ(plan.recompute, Recompute::kLayer);
}

TEST(WeightStreaming, RecomputesOnlyIfItMustAndKnowsWhatIsMissing) {
  EXPECT_EQ(PlacedRun({2.5}).streaming_all().plan().recompute, Recompute::kLayer);
  EXPECT_TRUE(PlacedRun({2.5}).streaming_all().fits());
  EXPECT_GT(PlacedRun({1.5}).streaming_all().plan().memory[0].total(), 2 * kPlacedBlockBytes);
}

TEST(WeightStreaming, ADeviceThatCannotStreamGetsOnlyWhatFits) {
  PlacedRun run({5, 5});
  run.streaming_all().limits.placement.can_stream = {true, false};
  EXPECT_TRUE(run.fits());
  const std::vector<int> ranks = ranks_of_layers(run.plan(), run.profile);
  const std::vector<bool> streamed = streamed_flags(run.plan(), run.profile);
  for (std::size_t layer = 0; layer < ranks.size(); ++layer) {
    EXPECT_EQ(streamed[layer], ranks[layer] == 0) << layer;
  }
}

TEST(PlacedWeights, MoveOnlyIfThatIsAllowedAndPays) {
  PlacedRun run({100, 100}, placed_transformer());
  const Plan best = run.plan();
  std::vector<int> ranks(run.profile.layers.size());
  ranks[1] = 1;
  const Plan uneven = plan_with_ranks(layer_names(run.profile), ranks, 2);
  run.limits.stages = uneven;
  for (const StageChanges changes : {StageChanges::kKeys, StageChanges::kIfShort}) {
    run.limits.changes = changes;
    EXPECT_EQ(run.plan().stages, uneven.stages);
  }
  run.limits.changes = StageChanges::kIfShortOrSlow;
  EXPECT_EQ(run.plan().stages, best.stages);
  run.limits.changes = StageChanges::kIfShort;
  run.limits.devices[0].taken_bytes = 40.0 * kPlacedBlockBytes;
  EXPECT_NE(run.plan().stages, uneven.stages);
}

TEST(PlacedWeights, CountTheOptimizersTemporariesTheProcessAndATiedWeightOnce) {
  Profile layers = placed_transformer();
  layers.layers.front().largest_weight_bytes = kPlacedBlockBytes;
  PlacedRun run({100, 100}, layers);
  run.limits.stages = run.plan();
  const MemoryUse plain = run.plan().memory[0];
  run.limits.run.overhead = {{.process_bytes = 7, .largest_weight_copies = 2},
                             {.weight_copies = 1}};
  run.limits.run.ties = {
      {layers.layers.front().name, "weight", layers.layers.back().name, kPlacedBlockBytes}};
  const std::vector<MemoryUse> memory = run.plan().memory;
  EXPECT_EQ(memory[0].process_bytes, 7);
  EXPECT_EQ(memory[0].temporary_bytes, 2 * kPlacedBlockBytes);
  EXPECT_EQ(memory[1].temporary_bytes, memory[1].weight_bytes);
  EXPECT_EQ(memory[0].weight_bytes, plain.weight_bytes - kPlacedBlockBytes);
  EXPECT_EQ(memory[0].optimizer_bytes, plain.optimizer_bytes - 2 * kPlacedBlockBytes);
  EXPECT_EQ(memory[0].gradient_bytes, plain.gradient_bytes);
}

TEST(PlanRun, AnAssumedOptimizerSavesMemoryButRejectsNoPlan) {
  PlacedRun run({50, 50}, placed_transformer());
  run.limits.devices.clear();
  run.keys.plan = "one";
  EXPECT_THROW(run.plan(), Error);
  run.limits.is_optimizer_assumed = true;
  EXPECT_EQ(run.plan().num_stages(), 1);
}

TEST(PlanRun, APipelineOfCallsGetsTwoMicrobatches) {
  PlacedRun run({100, 100}, placed_transformer());
  run.limits.devices.clear();
  run.keys.plan = "equal-layers";
  run.keys.stages = 2;
  run.keys.microbatches = 1;
  run.limits.open_keys = {"microbatches"};
  EXPECT_EQ(run.plan().microbatches, 1);
  run.limits.fills_pipelines = true;
  EXPECT_EQ(run.plan().microbatches, 2);
}

TEST(PlanRun, ThePlacementPlannerServesARunFileToo) {
  PlacedRun run({100, 100, 100}, placed_transformer());
  const Plan placed = run.plan();
  run.limits.devices.clear();
  const ChosenPlan chosen = plan_run(run.profile, run.cluster, run.keys, run.limits);
  EXPECT_EQ(chosen.plan.stages, placed.stages);
  EXPECT_EQ(chosen.plan.schedule, kPlacedOneFOneB);
  EXPECT_EQ(chosen.keys.schedule, "1f1b");
}

TEST(WeightStreaming, EveryStageRunsAllMicrobatchesBeforeTheNext) {
  const Plan plan = PlacedRun({5, 5}).streaming_all().plan();
  ASSERT_EQ(plan.num_stages(), kPlacedBlocks + 2);
  std::vector<int> visits(plan.stages.size());
  const Schedule schedule = make_schedule(plan.schedule, schedule_config(plan));
  for (const ActionList& actions : schedule.period) {
    for (std::size_t i = 0; i < actions.size(); ++i) {
      visits[actions[i].stage] += i == 0 || actions[i - 1].stage != actions[i].stage ? 1 : 0;
    }
  }
  EXPECT_THAT(visits, ::testing::Each(::testing::Le(2)));
  EXPECT_EQ(visits.back(), 1);
}

}  // namespace
}  // namespace millrace
