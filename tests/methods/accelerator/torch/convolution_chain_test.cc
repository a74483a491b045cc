#include "millrace/methods/accelerator/torch/convolution_chain.h"

#include <gtest/gtest.h>

#include <vector>

#include "millrace/methods/accelerator/torch/mapping_check.h"
#include "tests/methods/accelerator/networks.h"

namespace millrace {
namespace {

using accelerator::FeaturePartition;
using accelerator::NetworkSketch;

constexpr double kChainTolerance = MappingCheck::kTolerance;

TEST(ConvolutionChain, BothPartitionsEqualTheWholeLayer) {
  const ConvolutionChain chain(NetworkSketch("", {5, 9, 8}).conv(7, 3, 2).network.layers, 2);
  const ChainPass whole = whole_chain_pass(chain);
  for (const auto partition : {FeaturePartition::kOutput, FeaturePartition::kInput}) {
    const ChainPass parts =
        partitioned_pass(chain, partition, {{0, 0, 3}, {0, 3, 22}, {0, 22, 35}});
    EXPECT_EQ(parts.gradients.size(), 2U);
    EXPECT_LE(chain_difference(parts, whole), kChainTolerance);
    const ChainPass incomplete = partitioned_pass(chain, partition, {{0, 0, 3}, {0, 4, 35}});
    EXPECT_GT(chain_difference(incomplete, whole), 1e-3);
  }
}

TEST(ConvolutionChain, SlicesMayCrossGroups) {
  const ConvolutionChain chain(NetworkSketch("", {6, 5, 5}).conv(4, 3, 1, 2).network.layers, 1);
  const ChainPass parts =
      partitioned_pass(chain, FeaturePartition::kOutput, {{0, 0, 2}, {0, 2, 12}});
  EXPECT_LE(chain_difference(parts, whole_chain_pass(chain)), kChainTolerance);
}

TEST(ConvolutionChain, StreamingHoldsAFewRowsWhateverTheBatch) {
  NetworkSketch net("", {3, 64, 6});
  net.conv(3, 3).conv(3, 3).conv(3, 3).conv(3, 3);
  for (const int64_t samples : {1, 3}) {
    const ConvolutionChain chain(net.network.layers, samples);
    const ChainPass streamed = streamed_pass(chain, true);
    EXPECT_EQ(streamed.gradients.size(), 5U);
    EXPECT_LE(chain_difference(streamed, whole_chain_pass(chain)), kChainTolerance);
    // Whole layers hold the 4 x 64 input rows of every sample.
    EXPECT_EQ(streamed.peak_elements, 36 * 3 * 6);
  }
}

TEST(ConvolutionChain, StreamingHandlesStridesDilationsAndGroups) {
  NetworkSketch net("", {2, 23, 9});
  net.conv(4, 5, 2).conv(4, 3, 1, 4).conv(6, 1, 2).conv(2, 3);
  net.network.layers[1].vertical = {.size = 3, .padding = 2, .dilation = 2};
  const ConvolutionChain chain(net.network.layers, 2);
  const ChainPass whole = whole_chain_pass(chain);
  EXPECT_LE(chain_difference(streamed_pass(chain, true), whole), kChainTolerance);
  const ChainPass tiled = streamed_pass(chain, false);
  EXPECT_LE(chain_difference(tiled, whole), kChainTolerance);
  EXPECT_LT(tiled.peak_elements, chain.input.numel() / 2);
}

TEST(MappingCheck, RunsTheSlicesAndSegmentsOfAMapping) {
  NetworkSketch net("", {4, 16, 16});
  net.conv(4, 3).conv(4, 3).pool(2).conv(4, 1);
  // The cut lies in the second layer, and the pool divides the chain.
  const MappingCheck trained = check_mapping(net.network, map_fpdeep(net.network, {.devices = 2}));
  EXPECT_EQ(trained.computations, 3);
  EXPECT_TRUE(trained.passed()) << trained.difference;
  accelerator::SegmentMapping pair;
  pair.segments.push_back(simulate_segment(
      net.network, 0, 2, accelerator::SpatialOrganization::kBlocked1d, pair.array));
  const MappingCheck tiled = check_mapping(net.network, pair);
  EXPECT_EQ(tiled.computations, 1);
  EXPECT_TRUE(tiled.passed()) << tiled.difference;
}

}  // namespace
}  // namespace millrace
