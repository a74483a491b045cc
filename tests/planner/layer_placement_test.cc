#include "millrace/planner/layer_placement.h"

#include <gmock/gmock.h>

#include <algorithm>
#include <limits>
#include <utility>
#include <vector>

#include "millrace/planner/weight_streaming.h"
#include "millrace/schedule/placed_schedules.h"
#include "millrace/schedule/registry.h"
#include "tests/planner/planner_testing.h"

namespace millrace {
namespace {

constexpr int kPlacedBlocks = 20;
constexpr int64_t kPlacedBlockBytes = 1000000;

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
  const Profile profile = placed_transformer();
  for (const std::vector<double>& speeds :
       {std::vector{1.0, 1.0, 1.0}, {1.0, 0.5, 1.0}, {1.0, 3.0, 0.4}}) {
    for (const char* schedule : {kPlacedOneFOneB, kPlacedGpipe}) {
      Cluster cluster = testing::flat(3, 1e5);
      cluster.relative_speed = speeds;
      const PlacementRequest request{profile, cluster, 16, schedule, 16};
      double best_s = std::numeric_limits<double>::infinity();
      for (int first = 1; first < kPlacedBlocks; ++first) {
        for (int second = 1; first + second <= kPlacedBlocks; ++second) {
          std::vector<int> devices(profile.layers.size());
          std::fill_n(std::fill_n(devices.begin() + 1, first, 1), second, 2);
          best_s = std::min(best_s, schedule_placed_layers(request, devices).step_s);
        }
      }
      const LayerPlacement found = place_layers(request);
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
  const Profile profile = testing::chain(layers);
  for (const double bandwidth : {1e2, 1e3, 1e4}) {
    const Cluster cluster = testing::flat(2, bandwidth);
    const PlacementRequest request{profile, cluster, 8, kPlacedOneFOneB, 8};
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
  const Profile profile = placed_transformer();
  const Cluster cluster = testing::flat(2, 1e3);  // a message takes as long as a block's forward
  const double alone_s = 16 * 3 * (kPlacedBlocks + 4);
  const LayerPlacement found = place_layers({profile, cluster, 16, kPlacedOneFOneB});
  EXPECT_GT(alone_s / found.step_s, 1.8);
  EXPECT_THAT(found.sent_bytes, ::testing::Each(2 * 16 * 1000));
}

TEST(LayerPlacement, MemoryComesBeforeSpeed) {
  const Profile profile = placed_transformer();
  Cluster cluster = testing::flat(2, 1e9);
  cluster.set_memory({100.0 * kPlacedBlockBytes, 14.0 * kPlacedBlockBytes});
  const LayerPlacement found = place_layers({profile, cluster, 8, kPlacedOneFOneB});
  EXPECT_EQ(found.missing_bytes, 0);
  EXPECT_EQ(std::ranges::count(found.devices, 1), 3);
  cluster.set_memory({20.0 * kPlacedBlockBytes});
  EXPECT_GT(place_layers({profile, cluster, 8, kPlacedOneFOneB}).missing_bytes, 0);
}

TEST(LayerPlacement, AnyOrderOfRanksRunsWithoutDeadlock) {
  const Profile profile = testing::chain(std::vector<testing::Layer>(6, {1, 10, 10}));
  const Cluster cluster = testing::flat(3, 100);
  for (int code = 0; code < 729; code += 5) {
    std::vector<int> devices;
    for (int rest = code; devices.size() < 6; rest /= 3) {
      devices.push_back(rest % 3);
    }
    for (const char* schedule : {kPlacedOneFOneB, kPlacedGpipe}) {
      EXPECT_GT(schedule_placed_layers({profile, cluster, 6, schedule}, devices).step_s, 0);
    }
  }
}

TEST(LayerPlacement, AShortChainStillUsesAnotherDevice) {
  const Profile profile = testing::chain({{}, {}});
  EXPECT_THAT(place_layers({profile, testing::flat(3, 1e9), 4, kPlacedOneFOneB}).devices,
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

// `memory` and `limit` are in blocks.
LayerPlacement streamed_plan(const std::vector<double>& memory, double limit, int64_t batch = 4,
                             std::vector<bool> can_stream = {}) {
  const Profile profile = frozen_transformer();
  Cluster cluster = testing::flat(static_cast<int>(memory.size()), 1e9);
  std::vector<double> bytes = memory;
  for (double& each : bytes) {
    each *= kPlacedBlockBytes;
  }
  cluster.set_memory(bytes);
  PlacementRequest request{profile, cluster, batch, kPlacedOneFOneB, 4};
  can_stream.resize(memory.size(), true);
  request.can_stream = std::move(can_stream);
  return place_streamed_layers(request, std::vector(memory.size(), limit * kPlacedBlockBytes));
}

TEST(WeightStreaming, NothingIsStreamedIfRecomputationIsEnough) {
  EXPECT_THAT(streamed_plan({30}, 30).streamed, ::testing::IsEmpty());
  const LayerPlacement tight = streamed_plan({23}, 23, 40);
  EXPECT_THAT(tight.streamed, ::testing::IsEmpty());
  EXPECT_EQ(tight.plan.recompute, Recompute::kLayer);
}

TEST(WeightStreaming, HoldsTwoStreamedLayersAndAsManyOthersAsFit) {
  const LayerPlacement all = streamed_plan({10}, 0);
  EXPECT_THAT(all.streamed, ::testing::Each(true));
  EXPECT_EQ(all.plan.memory[0].weight_bytes, 2 * kPlacedBlockBytes);
  EXPECT_EQ(all.plan.recompute, Recompute::kNothing);

  const LayerPlacement some = streamed_plan({10}, 10);
  EXPECT_EQ(some.missing_bytes, 0);
  EXPECT_EQ(some.plan.memory[0].weight_bytes, 9 * kPlacedBlockBytes);
  EXPECT_EQ(std::ranges::count(some.streamed, false), 7);
  EXPECT_EQ(std::ranges::search_n(some.streamed, 4, true).size(), 0U) << "the gaps are uneven";
}

TEST(WeightStreaming, KeepsTheLastLayerFirstOnRequest) {
  Profile profile = frozen_transformer();
  profile.layers.back().frozen_bytes = kPlacedBlockBytes;
  Cluster cluster = testing::flat(1, 1e9);
  cluster.set_memory({10.0 * kPlacedBlockBytes});
  PlacementRequest request{profile, cluster, 4, kPlacedOneFOneB, 4};
  request.can_stream = {true};
  request.prefers_last_layer = true;
  const LayerPlacement found = place_streamed_layers(request, {4.0 * kPlacedBlockBytes});
  EXPECT_EQ(std::ranges::count(found.streamed, false), 1);
  EXPECT_FALSE(found.streamed.back());
}

TEST(WeightStreaming, RecomputesOnlyIfItMustAndKnowsWhatIsMissing) {
  EXPECT_EQ(streamed_plan({2.5}, 0).plan.recompute, Recompute::kLayer);
  EXPECT_EQ(streamed_plan({2.5}, 0).missing_bytes, 0);
  EXPECT_GT(streamed_plan({1.5}, 0).missing_bytes, 0.5 * kPlacedBlockBytes);
}

TEST(WeightStreaming, ADeviceThatCannotStreamGetsOnlyWhatFits) {
  const LayerPlacement found = streamed_plan({5, 5}, 0, 4, {true, false});
  EXPECT_EQ(found.missing_bytes, 0);
  for (std::size_t layer = 0; layer < found.devices.size(); ++layer) {
    EXPECT_EQ(found.streamed[layer], found.devices[layer] == 0) << layer;
  }
}

TEST(WeightStreaming, EveryStageRunsAllMicrobatchesBeforeTheNext) {
  const Plan plan = streamed_plan({5, 5}, 0).plan;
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
