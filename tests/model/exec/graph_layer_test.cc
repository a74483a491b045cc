// Layers as operator graphs: rewriting them, and what the executor may do in place.
#include "millrace/model/exec/graph_layer.h"

#include <ATen/ops/embedding_dense_backward.h>
#include <ATen/ops/tensor.h>
#include <gmock/gmock.h>

#include <set>
#include <string>
#include <utility>
#include <vector>

#include "millrace/model/exec/compiled_graph.h"
#include "millrace/model/layers.h"
#include "millrace/model/passes/lowered_layer.h"
#include "millrace/model/passes/pipeline.h"
#include "tests/model/reference.h"

namespace millrace::testing {
namespace {

using ::testing::Contains;
using ::testing::ElementsAre;

LayerDefinition definition_of(const LayerPtr& layer) {
  return dynamic_cast<const GraphLayer&>(*layer).definition();
}

std::vector<std::string> operators_of(const Graph& graph) {
  std::vector<std::string> names;
  for (const GraphNode& node : graph.nodes) {
    names.push_back(node.op);
  }
  return names;
}

// The graphs after these passes of the CPU.
LayerGraphs after_passes(LayerGraphs graphs, const std::set<std::string>& names) {
  std::vector<internal::GraphPass> passes =
      internal::pass_lists().at(internal::Target::kCpu).passes;
  std::erase_if(passes,
                [&](const internal::GraphPass& pass) { return !names.contains(pass.name); });
  internal::LoweredLayer layer{std::move(graphs)};
  run_passes(passes, layer, "test");
  return layer;
}

Graph accumulating_graph(LayerGraphs& graphs) {
  graphs = after_passes(graphs, {"accumulate_gradients", "fuse_accumulation"});
  return graphs.weight_gradient;
}

TEST(GraphLayer, ARewrittenDefinitionMakesALayer) {
  LayerDefinition definition = definition_of(linear("fc", 3, 2, /*bias=*/false));
  definition.graphs = [original = definition.graphs](std::size_t num_inputs) {
    LayerGraphs graphs = original(num_inputs);
    GraphValue& output = graphs.forward.outputs[0];
    output = GraphBuilder(graphs, graphs.forward)("aten::neg", {output});
    return graphs;
  };
  const at::Tensor x = random_tensor({4, 5, 3}, at::kDouble, 1);
  const at::Tensor weight = random_tensor({2, 3}, at::kDouble, 2);
  Tensors saved;
  const at::Tensor y = make_graph_layer(definition)->forward({}, x, {weight}, saved);
  EXPECT_LE(difference(y, x.matmul(weight.t()).neg()), 1e-12);
}

TEST(GraphLayer, AShardHasCollectiveNodes) {
  const LayerGraphs graphs = definition_of(conv2d("c", 2, 4, 3)->split(1, 2)).graphs(1);
  EXPECT_THAT(operators_of(graphs.forward),
              ElementsAre("aten::convolution", "millrace::all_gather"));
  EXPECT_THAT(to_string(graphs.input_gradient), ::testing::HasSubstr("= millrace::all_reduce(%"));
}

TEST(GraphLayer, OneSumTakesDifferentNumbersOfInputs) {
  const LayerPtr layer = add("sum");
  const at::Tensor x = random_tensor({2, 3}, at::kFloat, 1);
  Tensors of_three;
  Tensors of_two;
  Tensors kept;
  layer->forward({}, {x, x, x}, {}, of_three);
  layer->forward({}, {x, x}, {}, of_two);
  EXPECT_EQ(layer->backward_input({}, of_three, {}, x, true, kept).size(), 3U);
  EXPECT_EQ(layer->backward_input({}, of_two, {}, x, true, kept).size(), 2U);
}

TEST(CompiledGraph, OverwritesOnlyWhatNothingElseRefersTo) {
  LayerGraphs graphs = new_layer_graphs(1, 0);
  const GraphBuilder op(graphs, graphs.forward);
  graphs.forward.outputs = {op("aten::mul.Scalar", {op("aten::t", {graphs.inputs[0]}), 2})};
  const CompiledGraph compiled(graphs.forward);
  const auto run = [&](at::Tensor input) {
    Tensors values(graphs.num_values);
    values[graphs.inputs[0].index] = std::move(input);
    return compiled.run(values, {}).front();
  };
  at::Tensor x = random_tensor({5}, at::kDouble, 1);
  const at::Tensor doubled = x.mul(2);
  const void* memory = x.data_ptr();
  EXPECT_NE(run(x).data_ptr(), memory);
  const at::Tensor result = run(std::move(x));
  EXPECT_EQ(result.data_ptr(), memory);
  EXPECT_TRUE(same_bits(result, doubled));
}

// Runs the weight-gradient graph of a layer with one input and one weight. Returns its operators.
std::vector<std::string> accumulate_into(const at::Tensor& sum, LayerGraphs graphs,
                                         const at::Tensor& input, const at::Tensor& gradient) {
  const Graph graph = accumulating_graph(graphs);
  Tensors values(graphs.num_values);
  values[graphs.inputs[0].index] = input;
  values[graphs.gradients[0].index] = gradient;
  values[graphs.sums[0].index] = sum;
  CompiledGraph(graph).run(values, {});
  return operators_of(graph);
}

TEST(Accumulation, AProductAddsIntoTheSumThroughTransposes) {
  const at::Tensor x = random_tensor({3, 4}, at::kDouble, 1);
  const at::Tensor dy = random_tensor({4, 2}, at::kDouble, 2);
  for (int transposes = 0; transposes < 4; ++transposes) {
    LayerGraphs graphs = new_layer_graphs(1, 1);
    const GraphBuilder op(graphs, graphs.weight_gradient);
    GraphValue gradient = op("aten::mm", {graphs.inputs[0], graphs.gradients[0]});
    at::Tensor expected = x.mm(dy);
    for (int i = 0; i < transposes; ++i) {
      gradient = op("aten::t", {gradient});
      expected = expected.t();
    }
    graphs.weight_gradient.outputs = {gradient};
    const at::Tensor sum = expected.new_ones(expected.sizes());
    const std::vector<std::string> operators = accumulate_into(sum, graphs, x, dy);
    EXPECT_EQ(std::ssize(operators), 1 + transposes % 2);
    EXPECT_EQ(operators.back(), "aten::addmm_");
    EXPECT_LE(difference(sum, expected.add(1)), 1e-12) << transposes;
  }
}

TEST(Accumulation, AnEmbeddingGradientSkipsPaddingAndChecksIndices) {
  LayerGraphs graphs = new_layer_graphs(1, 1);
  graphs.weight_gradient.outputs = {GraphBuilder(graphs, graphs.weight_gradient)(
      "aten::embedding_dense_backward", {graphs.gradients[0], graphs.inputs[0], 4, 1, false})};
  const at::Tensor indices = at::tensor({3, 1, 0, 3}, at::kInt);
  const at::Tensor dy = random_tensor({4, 2}, at::kDouble, 1);
  const at::Tensor sum = dy.new_ones({4, 2});
  EXPECT_THAT(accumulate_into(sum, graphs, indices, dy), ElementsAre("millrace::accumulate_rows_"));
  EXPECT_LE(difference(sum, at::embedding_dense_backward(dy, indices, 4, 1, false).add(1)), 1e-12);
  EXPECT_THAT(message_of([&] { accumulate_into(sum, graphs, indices.add(1), dy); }),
              ::testing::HasSubstr("index 4 is out of range"));
}

TEST(Accumulation, AConvolutionAddsIntoTheSumAndYieldsTheBiasGradient) {
  for (const int64_t kernel : {2, 3}) {  // direct and Winograd
    const LayerPtr layer = conv2d("c", 32, 40, kernel, 1);
    LayerGraphs graphs = definition_of(layer).graphs(1);
    EXPECT_THAT(operators_of(accumulating_graph(graphs)),
                ElementsAre("millrace::accumulate_convolution_", "millrace::accumulate_"));
    for (const at::ScalarType dtype : {at::kFloat, at::kDouble}) {
      const Tensors weights = {random_tensor({40, 32, kernel, kernel}, dtype, 1),
                               random_tensor({40}, dtype, 2)};
      Tensors saved;
      Tensors kept;
      const at::Tensor y =
          layer->forward({}, random_tensor({4, 32, 10, 10}, dtype, 3), weights, saved);
      layer->backward_input({}, saved, weights, y, false, kept);
      const Tensors alone = {weights[0].mul(0), weights[1].mul(0)};
      const Tensors sums = {weights[0].clone(), weights[1].clone()};
      layer->backward_weight({}, kept, alone);
      layer->backward_weight({}, kept, sums);
      for (std::size_t w = 0; w < sums.size(); ++w) {
        EXPECT_GT(alone[w].abs().max().item<double>(), 1);
        EXPECT_TRUE(same_bits(sums[w], weights[w].add(alone[w]))) << kernel << ", " << w;
      }
    }
  }
}

// The backward pass of selecting `indices` from a [3, 4, 2] tensor and transposing each part.
LayerGraphs selection_graphs(const std::vector<int>& indices) {
  LayerGraphs graphs = new_layer_graphs(1, 0);
  const GraphBuilder op(graphs, graphs.input_gradient);
  GraphValue sum;
  for (const int index : indices) {
    const GraphValue own = op("aten::mul.Scalar", {graphs.gradients[0], index + 2});
    const GraphValue copy =
        op("aten::clone", {op("aten::t", {own}), static_cast<int>(at::MemoryFormat::Contiguous)});
    const GraphValue part = op("aten::reshape", {copy, GraphList{4, 2}});
    const GraphValue term = op("aten::select_backward", {part, GraphList{3, 4, 2}, 0, index});
    sum = sum.defined() ? op("aten::add.Tensor", {sum, term}) : term;
  }
  graphs.input_gradient.outputs = {sum};
  return graphs;
}

// Checks that the result stays the same, and returns the remaining operators.
std::vector<std::string> without_layout_copies(LayerGraphs graphs) {
  const auto run = [&graphs] {
    Tensors values(graphs.num_values);
    values[graphs.gradients[0].index] = random_tensor({4, 2}, at::kDouble, 1);
    return CompiledGraph(graphs.input_gradient).run(values, {}).front();
  };
  const at::Tensor expected = run();
  graphs = after_passes(graphs, {"remove_layout_copies"});
  EXPECT_TRUE(same_bits(run(), expected));
  return operators_of(graphs.input_gradient);
}

std::vector<std::string> with_all_copies(const LayerGraphs& graphs) {
  std::vector<std::string> operators = operators_of(graphs.input_gradient);
  std::ranges::replace(operators, std::string("aten::clone"), std::string("aten::contiguous"));
  return operators;
}

TEST(LayoutCopies, SelectionsOfAWholeDimensionBecomeAStack) {
  const std::vector<std::string> operators = without_layout_copies(selection_graphs({-1, 0, 1}));
  EXPECT_THAT(operators, Contains("aten::stack"));
  EXPECT_EQ(std::ranges::count(operators, std::string("aten::contiguous")), 1);
  for (const char* op : {"aten::select_backward", "aten::add.Tensor", "aten::clone"}) {
    EXPECT_THAT(operators, ::testing::Not(Contains(op)));
  }
}

TEST(LayoutCopies, MissingOrRepeatedIndicesStay) {
  for (const LayerGraphs& graphs : {selection_graphs({2, 0}), selection_graphs({1, 0, 1})}) {
    EXPECT_EQ(without_layout_copies(graphs), with_all_copies(graphs));
  }
}

TEST(LayoutCopies, ACloneStaysForAViewOrASecondReader) {
  for (const bool views : {false, true}) {
    LayerGraphs graphs = new_layer_graphs(1, 0);
    const GraphBuilder op(graphs, graphs.input_gradient);
    const int contiguous = static_cast<int>(at::MemoryFormat::Contiguous);
    const GraphValue copy = op("aten::clone", {op("aten::t", {graphs.gradients[0]}), contiguous});
    const GraphValue flat = op(views ? "aten::view" : "aten::reshape", {copy, GraphList{8}});
    graphs.input_gradient.outputs = {op("aten::clone", {flat, contiguous}),
                                     views ? GraphValue() : copy};
    EXPECT_EQ(without_layout_copies(graphs), with_all_copies(graphs));
  }
}

}  // namespace
}  // namespace millrace::testing
