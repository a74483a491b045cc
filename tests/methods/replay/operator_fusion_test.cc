#include "millrace/methods/replay/operator_fusion.h"

#include <gtest/gtest.h>

namespace millrace {
namespace {

// Layers a, b, ... Each pass of a ReLU takes 1 s, and of any other layer 4 s.
Profile chain_of_kinds(const std::vector<std::string>& kinds) {
  Profile chain;
  char name = 'a';
  for (const std::string& kind : kinds) {
    LayerProfile& layer = chain.layers.emplace_back();
    layer.name.push_back(name++);
    layer.kind = kind;
    layer.forward_s = layer.input_gradient_s = kind == "relu" ? 1 : 4;
    layer.parameter_bytes = kind == "relu" ? 0 : 100;
  }
  make_chain(chain);
  return chain;
}

std::string fused_ranges(const Profile& chain, double reduction_s = 0) {
  std::string text;
  for (const FusedLayers& range :
       choose_fused_layers(chain, {"a", "b", "c", "d"}, 1, {.fixed_s = reduction_s})) {
    text.append(range.first).append(range.last).push_back(' ');
  }
  return text;
}

TEST(OperatorFusion, AGradientIsDelayedOnlyIfTheSavedTimeCoversItsMessage) {
  const Profile chain = chain_of_kinds({"linear", "relu", "linear", "relu"});
  EXPECT_EQ(fused_ranges(chain, 0.9), "ad ");
  EXPECT_EQ(fused_ranges(chain, 1.1), "ab cd ");
}

TEST(OperatorFusion, ARangeEndsAtABranchAStageASecondBatchNormAndAnUnknownKind) {
  Profile branching = chain_of_kinds({"linear", "relu", "linear", "relu", "relu"});
  branching.edges.push_back({"b", "e"});
  EXPECT_EQ(fused_ranges(branching), "ab cd ");
  EXPECT_EQ(fused_ranges(chain_of_kinds({"batch_norm2d", "relu", "batch_norm2d", "relu"})), "bd ");
  EXPECT_EQ(fused_ranges(chain_of_kinds({"linear", "relu", "custom", "relu"})), "ab ");
}

}  // namespace
}  // namespace millrace
