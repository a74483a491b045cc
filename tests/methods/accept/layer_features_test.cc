#include "millrace/methods/accept/layer_features.h"

#include <gtest/gtest.h>

#include <cmath>

namespace millrace::internal {
namespace {

constexpr int64_t kSamples = 16;
constexpr std::size_t kLogStride = kOwnFeatures;
constexpr std::size_t kPadded = kOwnFeatures + 1;
constexpr std::size_t kInRounding16 = kOwnFeatures + 2;
constexpr std::size_t kOutRounding8 = kOwnFeatures + 5;
constexpr std::size_t kLogWindow = kOwnFeatures;
constexpr std::size_t kVectorised = kOwnFeatures + 1;
constexpr std::size_t kLogHeads = kOwnFeatures;

LayerProfile conv2d(int64_t extent, int64_t kernel, int64_t padding, int64_t stride) {
  LayerProfile layer;
  layer.kind = "conv2d";
  layer.input_shape = {20, extent, extent};
  layer.weight_shape = {12, 20, kernel, kernel};
  const int64_t made = (extent + 2 * padding - kernel) / stride + 1;
  layer.output_shape = {12, made, made};
  return layer;
}

LayerProfile max_pool2d(int64_t extent, int64_t size) {
  LayerProfile layer;
  layer.kind = "max_pool2d";
  layer.input_shape = {8, extent, extent};
  const int64_t side = extent / size;
  layer.output_shape = {8, side, side};
  layer.forward_flops = static_cast<double>(kSamples * 8 * side * side * size * size);
  return layer;
}

TEST(LayerFeatures, AConvolutionsStrideAndPaddingFollowFromItsShapes) {
  for (const int64_t extent : {14, 28, 33}) {
    for (const int64_t kernel : {1, 3, 5}) {
      for (const int64_t stride : {1, 2}) {
        for (const int64_t padding : {int64_t{0}, kernel / 2}) {
          const std::vector<double> features =
              layer_features(conv2d(extent, kernel, padding, stride), kSamples);
          EXPECT_NEAR(std::exp(features[kLogStride]), static_cast<double>(stride), 1e-9)
              << extent << " " << kernel << " " << padding;
          EXPECT_EQ(features[kPadded], padding > 0 ? 1 : 0) << extent << " " << kernel;
        }
      }
    }
  }
}

TEST(LayerFeatures, WidthsAreRoundedUpToVectors) {
  const std::vector<double> features = layer_features(conv2d(14, 3, 1, 1), kSamples);
  EXPECT_NEAR(features[kInRounding16], std::log(32.0 / 20), 1e-12);
  EXPECT_NEAR(features[kOutRounding8], std::log(16.0 / 12), 1e-12);
}

TEST(LayerFeatures, APoolingsWindowFollowsFromItsComparisons) {
  for (const int64_t extent : {7, 11, 28}) {
    for (const int64_t size : {2, 3, 4}) {
      const std::vector<double> features = layer_features(max_pool2d(extent, size), kSamples);
      EXPECT_NEAR(std::exp(features[kLogWindow]), static_cast<double>(size), 1e-9) << extent;
      EXPECT_EQ(features[kVectorised], size == 2 && extent >= 8 ? 1 : 0) << extent << " " << size;
    }
  }
}

TEST(LayerFeatures, AnAttentionsHeadsFollowFromItsFlops) {
  LayerProfile layer;
  layer.kind = "attention";
  layer.input_shape = {32, 3 * 96};
  layer.output_shape = {32, 96};
  layer.forward_flops = static_cast<double>(kSamples * 32 * 32 * (4 * 96 + 6));
  EXPECT_NEAR(std::exp(layer_features(layer, kSamples)[kLogHeads]), 6, 1e-9);
  layer.forward_flops = 0;  // nobody counted: one head
  EXPECT_EQ(layer_features(layer, kSamples)[kLogHeads], 0);
}

TEST(LayerFeatures, AKindHasNoneOfAnothers) {
  LayerProfile layer;
  layer.kind = "relu";
  layer.input_shape = {8, 14, 14};
  layer.output_shape = {8, 14, 14};
  const std::vector<double> features = layer_features(layer, kSamples);
  ASSERT_EQ(features.size(), kLayerFeatures);
  for (std::size_t f = kOwnFeatures; f < kLayerFeatures; ++f) {
    EXPECT_EQ(features[f], 0);
  }
}

}  // namespace
}  // namespace millrace::internal
