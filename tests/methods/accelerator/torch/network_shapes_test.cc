#include "millrace/methods/accelerator/torch/network_shapes.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <string>
#include <utility>
#include <vector>

#include "tests/base/caught.h"
#include "tests/model/reference.h"

namespace millrace::testing {
namespace {

TEST(NetworkShapes, CountTheProductsOfEveryImageModel) {
  for (const char* name : {"mlp", "resnet18", "vgg11", "vgg16"}) {
    const Model model = builtin_model(name, R"({"width": 2})", {{3, 32, 32}}, 10);
    const std::vector<TensorSpecs> outputs = layer_outputs(model);
    std::vector<std::pair<std::string, double>> expected;
    for (int l = 0; l < std::ssize(model.layers); ++l) {
      const Layer& layer = *model.layers[l];
      if (const std::string kind = layer.kind(); kind == "conv2d" || kind == "linear") {
        expected.emplace_back(layer.name(), layer.forward_flops(layer_inputs(model, outputs, l)));
      }
    }
    std::vector<std::pair<std::string, double>> found;
    for (const accelerator::LayerShape& layer : network_shapes(model).layers) {
      found.emplace_back(layer.name, 2 * layer.multiplications());
    }
    EXPECT_EQ(found, expected) << name;
  }
}

TEST(NetworkShapes, ASkipConnectionEndsAtTheLaterLayer) {
  const accelerator::Network network =
      network_shapes(builtin_model("resnet18", R"({"width": 2})", {{3, 8, 6}}, 10));
  const accelerator::LayerShape& second = network.layers.at(2);
  ASSERT_EQ(second.skips.size(), 1U);
  EXPECT_EQ(second.skips[0].source, 0);
  EXPECT_EQ(second.skips[0].elements, 2 * 8 * 6);
  const accelerator::LayerShape& projection = network.layers.at(7);
  EXPECT_EQ(projection.name, "g2a.conv_skip");
  EXPECT_EQ(projection.source, 4);
  EXPECT_EQ(projection.skips.at(0).source, 6);
  EXPECT_EQ(projection.vertical.stride, 2);
  EXPECT_EQ(projection.output, (accelerator::FeatureMap{4, 4, 3}));
}

TEST(NetworkShapes, AttentionIsNotCountedAndNeedsAllPositions) {
  const accelerator::Network network = network_shapes(
      builtin_model("gpt", R"({"layers": 1, "width": 8, "heads": 2})", {{5}, at::kLong}, 10));
  EXPECT_THAT(network.uncounted, ::testing::ElementsAre(::testing::HasSubstr("attention")));
  EXPECT_EQ(network.layers.at(0).output, (accelerator::FeatureMap{24, 5, 1}));
  EXPECT_TRUE(network.layers.at(1).needs_whole_input);
  EXPECT_FALSE(network.layers.at(2).needs_whole_input);
}

TEST(NetworkShapes, AGraphNetworkIsRejected) {
  EXPECT_THAT(caught([] { network_shapes(builtin_model("gcn", "{}", {{4}}, 3)); }).message(),
              ::testing::HasSubstr("cannot be mapped"));
}

}  // namespace
}  // namespace millrace::testing
