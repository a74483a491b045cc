#include "millrace/model/forwarding_layer.h"

#include <ATen/ops/zeros.h>
#include <gtest/gtest.h>

#include <memory>
#include <utility>

#include "millrace/model/layers.h"
#include "tests/model/reference.h"

namespace millrace::testing {
namespace {

class LinearWithAllTraits final : public ForwardingLayer {
 public:
  LinearWithAllTraits() : ForwardingLayer(linear("fc", 2, 2)) {}
  std::string tensor_name(const std::string& own) const override { return "module." + own; }
  bool reads_on_host(std::size_t input) const override { return input == 1; }
  bool mixes_samples() const override { return true; }
  bool has_local_loss() const override { return true; }
  bool preconditions_gradient() const override { return true; }
  bool needs_forward_weights() const override { return true; }
  int hop() const override { return 2; }
};

TEST(ForwardingLayer, HasTheTraitsOfTheLayerThatItWraps) {
  const LayerPtr layer = std::make_unique<LinearWithAllTraits>();
  const ForwardingLayer wrapper(*layer);
  EXPECT_EQ(wrapper.name(), "fc");
  EXPECT_STREQ(wrapper.kind(), "linear");
  EXPECT_EQ(wrapper.tensor_name("bias"), "module.bias");
  EXPECT_TRUE(wrapper.reads_on_host(1));
  EXPECT_TRUE(wrapper.mixes_samples());
  EXPECT_TRUE(wrapper.has_local_loss());
  EXPECT_TRUE(wrapper.preconditions_gradient());
  EXPECT_TRUE(wrapper.needs_forward_weights());
  EXPECT_EQ(wrapper.hop(), 2);
}

TEST(ForwardingLayer, ChangesNoGradient) {
  Model model = builtin_model("mlp", R"({"depth": 2, "width": 5})", {{4}}, 3);
  const at::Tensor input = random_tensor({6, 4}, at::kFloat, 1);
  const at::Tensor target = at::zeros({6}, at::kLong);
  const auto expected = gradients_by_stages(model, {4}, input, target);
  for (LayerPtr& layer : model.layers) {
    layer = std::make_unique<ForwardingLayer>(std::move(layer));
  }
  const auto found = gradients_by_stages(model, {4}, input, target);
  ASSERT_EQ(found.size(), 4U);
  for (const auto& [name, gradient] : found) {
    EXPECT_TRUE(same_bits(gradient, expected.at(name))) << name;
  }
}

}  // namespace
}  // namespace millrace::testing
