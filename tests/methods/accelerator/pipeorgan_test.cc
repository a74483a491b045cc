#include "millrace/methods/accelerator/pipeorgan.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <array>
#include <numeric>
#include <set>
#include <vector>

#include "millrace/methods/accelerator/granularity.h"
#include "tests/methods/accelerator/networks.h"

namespace millrace::accelerator {
namespace {

using AxisSizes = std::array<int64_t, 3>;  // by FeatureAxis

// The tiles that a loop nest visits, without immediate repetitions.
std::vector<AxisSizes> visited_tiles(const AxisSizes& tensor, const AxisSizes& tile,
                                     const FeatureOrder& order) {
  std::vector<AxisSizes> visits;
  for (int64_t element = 0; element < tensor[0] * tensor[1] * tensor[2]; ++element) {
    AxisSizes place{};
    int64_t rest = element;
    for (int loop = 2; loop >= 0; --loop) {
      const auto axis = static_cast<std::size_t>(order[loop]);
      place[axis] = rest % tensor[axis] / tile[axis];
      rest /= tensor[axis];
    }
    if (visits.empty() || visits.back() != place) {
      visits.push_back(place);
    }
  }
  return visits;
}

// A tile is legal if both loop nests visit the tiles once each, in the same order.
FeatureMap smallest_legal_tile(const AxisSizes& tensor, const FeatureOrder& written,
                               const FeatureOrder& read) {
  FeatureMap best{tensor[0], tensor[1], tensor[2]};
  for (int64_t i = 0; i < tensor[0] * tensor[1] * tensor[2]; ++i) {
    const AxisSizes tile{1 + i % tensor[0], 1 + i / tensor[0] % tensor[1],
                         1 + i / tensor[0] / tensor[1]};
    const std::vector<AxisSizes> visits = visited_tiles(tensor, tile, written);
    if (visits == visited_tiles(tensor, tile, read) &&
        std::set(visits.begin(), visits.end()).size() == visits.size() &&
        tile[0] * tile[1] * tile[2] < best.elements()) {
      best = {tile[0], tile[1], tile[2]};
    }
  }
  return best;
}

TEST(Granularity, IsTheSmallestLegalTileOfAllLoopOrders) {
  std::vector<FeatureOrder> orders;
  FeatureOrder order{FeatureAxis::kChannel, FeatureAxis::kRow, FeatureAxis::kColumn};
  do {
    orders.push_back(order);
  } while (std::ranges::next_permutation(order).found);
  for (const AxisSizes& size : {AxisSizes{4, 3, 2}, AxisSizes{3, 4, 1}, AxisSizes{1, 1, 5}}) {
    for (const FeatureOrder& written : orders) {
      for (const FeatureOrder& read : orders) {
        ASSERT_EQ(finest_tile({size[0], size[1], size[2]}, written, read),
                  smallest_legal_tile(size, written, read));
      }
    }
  }
}

TEST(Granularity, FollowsTheConsumersWindowAndWeights) {
  const auto tile = [](int64_t channels, int64_t kernel) {
    const Network net = NetworkSketch("", {8, 16, 16}).conv(64, 1).conv(channels, kernel).network;
    return forwarded_tile(net.layers[0], net.layers[1]);
  };
  EXPECT_EQ(tile(8, 1), (FeatureMap{1, 1, 1}));
  EXPECT_EQ(tile(8, 3), (FeatureMap{64, 1, 16}));
  EXPECT_EQ(tile(512, 3), (FeatureMap{64, 16, 16}));
}

TEST(PePlacement, GivesEveryPeToOneLayer) {
  const PeArray array{.rows = 5, .columns = 7};
  const std::vector<int> counts = divide_pes({1, 1000, 300, 2000}, array.size());
  EXPECT_EQ(counts, (std::vector{1, 11, 3, 20}));
  std::vector<int> all(array.size());
  std::iota(all.begin(), all.end(), 0);
  for (int kind = 0; kind < 4; ++kind) {
    const PePlacement placed = place_layers(counts, static_cast<SpatialOrganization>(kind), array);
    std::vector<int> used;
    for (std::size_t l = 0; l < counts.size(); ++l) {
      EXPECT_EQ(std::ssize(placed.at(l)), counts[l]);
      used.insert(used.end(), placed[l].begin(), placed[l].end());
    }
    std::ranges::sort(used);
    EXPECT_EQ(used, all);
  }
}

TEST(MeshTraffic, RoutesAlongTheRowAndThenTheColumn) {
  MeshTraffic traffic({.rows = 2, .columns = 8});
  traffic.send({15}, {2}, 3);
  std::set<std::array<int, 3>> links;
  for (const MeshLink& link : traffic.used_links()) {
    links.insert({link.from, link.to, static_cast<int>(link.bytes)});
  }
  EXPECT_EQ(links, (std::set<std::array<int, 3>>{{15, 11, 3}, {11, 10, 3}, {10, 2, 3}}));
  EXPECT_EQ(traffic.mean_hops(), 3);
}

// Two equal layers. Each of the producer's 512 PEs sends 2048 bytes.
Network equal_layer_pair() {
  return NetworkSketch("", {16, 256, 256}).conv(16, 3).conv(16, 3).network;
}

TEST(Pipeorgan, InterleavingRemovesTheHotLinksOfBlocks) {
  const PeArray mesh{.express_length = 1};
  const PipelineSegment blocked =
      simulate_segment(equal_layer_pair(), 0, 2, SpatialOrganization::kBlocked1d, mesh);
  EXPECT_EQ(blocked.hottest_link_bytes, 16 * 2048);
  EXPECT_EQ(blocked.mean_hops, 16);
  for (const auto kind : {SpatialOrganization::kStriped, SpatialOrganization::kCheckerboard}) {
    const PipelineSegment interleaved = simulate_segment(equal_layer_pair(), 0, 2, kind, mesh);
    EXPECT_TRUE(interleaved.fine_grained);
    EXPECT_EQ(interleaved.hottest_link_bytes, 2048);
    EXPECT_EQ(interleaved.mean_hops, 1);
  }
}

TEST(Pipeorgan, ExpressLinksRelieveCoarseSegments) {
  const PeArray array{.multipliers = 64, .register_bytes = 8, .dram_bytes_per_cycle = 128};
  const PipeorganComparison mappings(equal_layer_pair(), array);
  const PipelineSegment& segment = mappings.pipeorgan.segments.at(0);
  EXPECT_FALSE(segment.fine_grained);
  EXPECT_EQ(segment.organization, SpatialOrganization::kBlocked1d);
  EXPECT_EQ(segment.hottest_link_bytes, 4 * 2048);
  EXPECT_LT(mappings.pipeorgan.cycles(), 0.51 * mappings.without_express_links.cycles());
}

TEST(Pipeorgan, PipelinesActivationHeavyLayersAndCountsTheirBytes) {
  constexpr int kTensor = 16 * 256 * 256;
  constexpr int kWeights = 2 * 16 * 16 * 9;
  const PipeorganComparison mappings(equal_layer_pair(), {});
  ASSERT_EQ(mappings.pipeorgan.segments.size(), 1U);
  EXPECT_EQ(mappings.layer_by_layer.dram_bytes(), 4 * kTensor + kWeights);
  EXPECT_EQ(mappings.pipeorgan.dram_bytes(), 2 * kTensor + kWeights);
  EXPECT_EQ(mappings.pipeorgan.segments[0].buffer_bytes, 2 * kTensor + kWeights);
  EXPECT_EQ(mappings.pipeorgan.cycles(), 256.0 * 256 * kWeights / (1024 * 8));
}

TEST(Pipeorgan, LeavesWeightHeavyLayersUnpipelined) {
  const Network network = NetworkSketch("", {128, 7, 7}).conv(128, 3).conv(128, 3).network;
  const PipeorganComparison mappings(network, {});
  EXPECT_EQ(mappings.pipeorgan.segments.size(), 2U);
  EXPECT_EQ(mappings.blocked.segments.size(), 2U);
  // The tensor between them stays in the buffer.
  EXPECT_EQ(mappings.pipeorgan.dram_bytes(), 2 * (128 * 7 * 7 + 128 * 128 * 9));
}

// DRAM limits two pointwise layers, and pipelining halves its traffic. In blocks, however, the
// hottest link carries 16 x 2048 bytes, which at one byte per cycle costs more than that saves.
TEST(Pipeorgan, TheBaselinePipelinesOnlyWhereThatIsFaster) {
  constexpr double kTensor = 16 * 256 * 256;
  constexpr double kWeights = 2 * 16 * 16;
  constexpr double kDramBytesPerCycle = 256;
  const Network network = NetworkSketch("", {16, 256, 256}).conv(16, 1).conv(16, 1).network;
  const PipeorganComparison narrow(network, {});
  EXPECT_EQ(narrow.blocked.cycles(), (4 * kTensor + kWeights) / kDramBytesPerCycle);
  EXPECT_EQ(narrow.pipeorgan.cycles(), (2 * kTensor + kWeights) / kDramBytesPerCycle);
  const PipeorganComparison wide(network, {.link_bytes_per_cycle = 4});
  EXPECT_EQ(wide.blocked.cycles(), (2 * kTensor + kWeights) / kDramBytesPerCycle);
}

TEST(Pipeorgan, MoreFreedomIsNeverSlowerAndNothingBeatsTheMultipliers) {
  constexpr double kRounding = 1 + 1e-12;
  for (const Network& network : published_networks()) {
    SCOPED_TRACE(network.name);
    const PipeorganComparison mappings(network, {});
    EXPECT_LE(mappings.blocked.cycles(), kRounding * mappings.layer_by_layer.cycles());
    EXPECT_LE(mappings.without_express_links.cycles(), kRounding * mappings.blocked.cycles());
    double multiplications = 0;
    for (const LayerShape& layer : network.layers) {
      multiplications += layer.multiplications();
    }
    EXPECT_LE(multiplications / (1024 * 8), kRounding * mappings.pipeorgan.cycles());
  }
}

}  // namespace
}  // namespace millrace::accelerator
