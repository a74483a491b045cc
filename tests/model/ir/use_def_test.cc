// Finding the definition and the uses of a value, and comparing arguments.
#include "millrace/model/ir/use_def.h"

#include <gtest/gtest.h>

namespace millrace::internal {
namespace {

TEST(UseDefIndex, ListsUsesInTheOrderOfExecution) {
  LayerGraphs layer = new_layer_graphs(1, 0);
  const GraphValue x = layer.inputs[0];
  const GraphBuilder forward(layer, layer.forward);
  const GraphValue low = forward("millrace::autocast", {x, static_cast<int>(at::kHalf)});
  const GraphValue y = forward("aten::mul.Tensor", {low, low});
  layer.forward.outputs = {y};
  layer.input_gradient.outputs = {GraphBuilder(layer, layer.input_gradient)(
      "aten::reshape", {layer.gradients[0], GraphList{sizes_of(y, 0)}})};

  const UseDefIndex index(layer);
  EXPECT_EQ(index.producer(y), &layer.forward.nodes[1]);
  EXPECT_EQ(index.producer(y, &layer.input_gradient), nullptr);
  EXPECT_EQ(index.producer(x), nullptr);
  EXPECT_EQ(index.producer(3), nullptr);
  EXPECT_TRUE(index.has_one_use(x));
  ASSERT_EQ(index.uses(y).size(), 2U);
  EXPECT_EQ(index.uses(y)[0].node, nullptr);
  EXPECT_TRUE(index.uses(y)[1].is("aten::reshape", 1));
  EXPECT_EQ(index.uses(y)[1].graph, &layer.input_gradient);

  const UseDefIndex through_casts(layer, Casts::kTransparent);
  EXPECT_EQ(through_casts.source(low), x);
  ASSERT_EQ(through_casts.uses(x).size(), 2U);
  EXPECT_TRUE(through_casts.uses(x)[1].is("aten::mul.Tensor", 1));
}

TEST(GraphArgument, EqualityIsStructural) {
  const auto size = [](const char* symbol) {
    return GraphArgument(SizeExpression(Value::of(symbol), {"B", "T"}));
  };
  EXPECT_TRUE(size("T") == size("T"));
  EXPECT_FALSE(size("B") == size("T"));
  EXPECT_EQ(to_string(size("T")), "T");
  EXPECT_TRUE(GraphArgument() == GraphValue());
  EXPECT_FALSE(GraphArgument(1) == 1.0);
  const GraphArgument swap = GraphList{1, 0};
  EXPECT_TRUE(swap == GraphList({int64_t{1}, int64_t{0}}));
  EXPECT_FALSE(swap == GraphList({0, 1}));
}

}  // namespace
}  // namespace millrace::internal
