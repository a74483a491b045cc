#include "millrace/methods/accelerator/fpdeep.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <set>
#include <utility>
#include <vector>

#include "tests/methods/accelerator/networks.h"

namespace millrace::accelerator {
namespace {

TEST(Fpdeep, BalancesVgg16OnEveryChainOf10To100Devices) {
  const Network network = vgg16_shapes();
  double worst_whole = 0;
  for (int devices = 10; devices <= 100; ++devices) {
    SCOPED_TRACE(devices);
    const FpdeepMapping mapping = map_fpdeep(network, {.devices = devices});
    std::vector<int64_t> assigned(network.layers.size());
    double total = 0;
    double largest = 0;
    for (const FpgaDevice& device : mapping.devices) {
      double load = 0;
      for (const KernelSlice& slice : device.slices) {
        const LayerShape& layer = network.layers[slice.layer];
        ASSERT_EQ(slice.begin, assigned[slice.layer]);
        assigned[slice.layer] = slice.end;
        load += static_cast<double>((slice.layer == 0 ? 2 : 3) * (slice.end - slice.begin) *
                                    layer.kernel_area() * layer.positions());
      }
      total += load;
      largest = std::max(largest, load);
    }
    for (std::size_t l = 0; l < assigned.size(); ++l) {
      ASSERT_EQ(assigned[l], network.layers[l].kernels());
    }
    ASSERT_NEAR(mapping.imbalance, largest * devices / total, 1e-12);
    ASSERT_LE(mapping.imbalance, 1.003);
    ASSERT_GT(mapping.whole_device_imbalance, mapping.imbalance);
    worst_whole = std::max(worst_whole, mapping.whole_device_imbalance);
  }
  EXPECT_NEAR(worst_whole, 1.92, 0.005);
}

TEST(Fpdeep, TheBaselineGivesALayerWholeDevicesOrADeviceWholeLayers) {
  // The work is 2, 3 and 15.
  const Network network = NetworkSketch("", {1, 1, 1}).linear(1).linear(1).linear(5).network;
  EXPECT_NEAR(map_fpdeep(network, {.devices = 2}).whole_device_imbalance, 1.5, 1e-12);
  EXPECT_NEAR(map_fpdeep(network, {.devices = 3}).whole_device_imbalance, 7.5 * 3 / 20, 1e-12);
  EXPECT_NEAR(map_fpdeep(network, {.devices = 4}).whole_device_imbalance, 1, 1e-12);
}

TEST(Fpdeep, ScalesUntilALinkCarriesMoreThanItsBandwidthInAPeriod) {
  const Network network = vgg16_shapes();
  const auto longest_linear_chain = [&network](int64_t gigabits) {
    FpgaChain chain{.bandwidth_bytes_per_s = gigabits * 125'000'000};
    for (;; ++chain.devices) {
      const FpdeepMapping mapping = map_fpdeep(network, chain);
      const double bytes =
          std::ranges::max(mapping.devices, {}, &FpgaDevice::link_bytes).link_bytes;
      if (mapping.speedup() < 0.95 * chain.devices) {
        EXPECT_GT(bytes / mapping.compute_s, chain.bandwidth_bytes_per_s);
        return chain.devices - 1;
      }
    }
  };
  EXPECT_EQ(longest_linear_chain(150), 85);
  EXPECT_EQ(longest_linear_chain(250), 139);
}

TEST(Fpdeep, ChoosesThePartitionWithLessTraffic) {
  // The model's input has no gradient. Of 100 positions, half of the input and the partial sums
  // cross the link, or the input and half of the output.
  const auto halved = [](int64_t inputs, int64_t outputs) {
    return map_fpdeep(NetworkSketch("", {inputs, 10, 10}).conv(outputs, 3).network, {.devices = 2});
  };
  EXPECT_EQ(halved(16, 2).layers[0].partition, FeaturePartition::kInput);
  EXPECT_EQ(halved(16, 2).devices[0].link_bytes, 2 * 100 * (8 + 2 * 2));
  EXPECT_EQ(halved(2, 16).layers[0].partition, FeaturePartition::kOutput);
  EXPECT_EQ(halved(2, 16).devices[0].link_bytes, 2 * 100 * (2 + 2 * 8));
}

TEST(Fpdeep, ASkipConnectionLoadsTheLinksThatItPasses) {
  NetworkSketch net("", {4, 10, 10});
  net.conv(4, 3).conv(4, 3).conv(4, 3).conv(4, 3);
  const FpdeepMapping plain = map_fpdeep(net.network, {.devices = 2});
  const FpdeepMapping skipping = map_fpdeep(net.skip_from(0).network, {.devices = 2});
  EXPECT_EQ(skipping.devices[0].link_bytes - plain.devices[0].link_bytes, 2 * 2 * 400);
}

TEST(Fpdeep, WeightBalancingKeepsTheConvolutionsOfVgg16OnChip) {
  Network network = vgg16_shapes();
  network.layers.resize(13);
  for (const int devices : {15, 40, 100}) {
    SCOPED_TRACE(devices);
    const FpgaChain chain{.devices = devices, .memory_bytes = 5'000'000};
    double own = 0;
    double hosted = 0;
    for (const FpgaDevice& device : map_fpdeep(network, chain).devices) {
      EXPECT_LE(device.memory.on_chip_bytes(), 5'000'000 + 1e-6);
      own += device.memory.weight_bytes;
      hosted += device.memory.hosted_bytes;
    }
    EXPECT_NEAR(own + hosted, 2 * 2 * 14'710'464, 1e-3);
    EXPECT_EQ(hosted > 0, devices < 100);
  }
}

TEST(Fpdeep, WhatFitsNoChipGoesOffChip) {
  const Network network = NetworkSketch("", {4, 12, 12}).conv(4, 3).linear(2).network;
  const FpgaMemory small = map_fpdeep(network, {.memory_bytes = 100}).devices[0].memory;
  const FpgaMemory large = map_fpdeep(network, {}).devices[0].memory;
  EXPECT_EQ(large.off_chip_bytes, 2 * 2 * 4 * 12 * 12 * 2);  // the linear layer's weights
  EXPECT_EQ(small.on_chip_bytes(), 100);
  EXPECT_DOUBLE_EQ(small.off_chip_bytes + 100, large.off_chip_bytes + large.on_chip_bytes());
}

TEST(KernelBlocks, HoldExactlyTheKernelsOfEverySlice) {
  for (const int64_t groups : {1, 2}) {
    const LayerShape layer = NetworkSketch("", {6, 1, 1}).conv(4, 1, 1, groups).network.layers[0];
    const int64_t fan_in = 6 / groups;
    for (const bool by_input : {false, groups == 1}) {
      const FeaturePartition order =
          by_input ? FeaturePartition::kInput : FeaturePartition::kOutput;
      for (int64_t range = 0; range < layer.kernels() * layer.kernels(); ++range) {
        const auto [first, last] = std::minmax({range / layer.kernels(), range % layer.kernels()});
        std::multiset<std::pair<int64_t, int64_t>> expected;
        std::multiset<std::pair<int64_t, int64_t>> found;
        for (int64_t k = first; k <= last; ++k) {
          const int64_t out = by_input ? k % 4 : k / fan_in;
          expected.emplace(by_input ? k / 4 : out * groups / 4 * fan_in + k % fan_in, out);
        }
        for (const KernelBlock& block : kernel_blocks(layer, order, {0, first, last + 1})) {
          for (int64_t k = 0; k < block.inputs * block.outputs; ++k) {
            found.emplace(block.first_input + k % block.inputs,
                          block.first_output + k / block.inputs);
          }
        }
        ASSERT_EQ(found, expected);
      }
    }
  }
}

}  // namespace
}  // namespace millrace::accelerator
