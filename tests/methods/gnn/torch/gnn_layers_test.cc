// The layers, loss and builtin models of graph networks, against dense matrices under autograd.
#include "millrace/methods/gnn/torch/model/gnn_layers.h"

#include <ATen/ops/cat.h>
#include <ATen/ops/elu.h>
#include <ATen/ops/eye.h>
#include <ATen/ops/leaky_relu.h>
#include <ATen/ops/ones.h>
#include <ATen/ops/zeros.h>
#include <fmt/format.h>
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>
#include <memory>
#include <string>
#include <utility>
#include <vector>

#include "millrace/methods/gnn/torch/method_data.h"
#include "tests/model/reference.h"

namespace millrace {
namespace {

using NeighbourLists = std::vector<std::vector<gnn::Node>>;

// Source s is node `first_node` + 3 s.
LayerContext context_with_block(const NeighbourLists& lists, std::vector<gnn::Node> degrees,
                                gnn::Node first_node = 5) {
  auto block = std::make_shared<gnn::Block>();
  block->degrees = std::move(degrees);
  for (gnn::Node s = 0; s < std::ssize(block->degrees); ++s) {
    block->sources.push_back(first_node + 3 * s);
  }
  gnn::Adjacency& edges = block->neighbours;
  for (const std::vector<gnn::Node>& list : lists) {
    edges.columns.insert(edges.columns.end(), list.begin(), list.end());
    edges.offsets.push_back(std::ssize(edges.columns));
  }
  block->transposed = gnn::transpose(edges, block->num_sources());
  return {.seed = 3, .step = 2, .method_data = gnn::Blocks{block}};
}

// Six targets of twelve sources. Target 0 is isolated, 1 is a hub, and 4 has a sample of two of its
// seven neighbours.
LayerContext irregular_context() {
  return context_with_block(
      {{}, {2, 3, 4, 5, 6, 7, 8, 9, 10, 11}, {1}, {1, 5, 9}, {1, 11}, {1, 3, 6, 7}},
      {0, 10, 1, 3, 7, 4, 2, 5, 1, 2, 30, 2});
}

// The factors of the layer "conv"'s dropout, as a linear layer of that name shows them.
at::Tensor shown_dropout_mask(const LayerContext& context, int64_t width, double p) {
  const LayerPtr layer = node_layer("conv", {.in = width, .out = width, .dropout = p});
  Tensors saved;
  return layer->forward(context,
                        at::ones({gnn::blocks_of(context)[0]->num_sources(), width}, at::kDouble),
                        {at::eye(width, at::kDouble), at::zeros({width}, at::kDouble)}, saved);
}

struct DenseBlock {
  at::Tensor adjacency;  // [targets, sources]: degree / sampled at each edge
  at::Tensor identity;   // likewise: the self-loops
  at::Tensor degrees;    // [sources]

  explicit DenseBlock(const gnn::Block& block)
      : adjacency(at::zeros({block.num_targets(), block.num_sources()}, at::kDouble)),
        identity(at::eye(block.num_targets(), block.num_sources(), at::kDouble)),
        degrees(at::zeros({block.num_sources()}, at::kDouble)) {
    const gnn::Adjacency& edges = block.neighbours;
    for (int64_t s = 0; s < block.num_sources(); ++s) {
      degrees.data_ptr<double>()[s] = block.degrees[s];
    }
    for (int64_t t = 0; t < block.num_targets(); ++t) {
      for (int64_t e = edges.offsets[t]; e < edges.offsets[t + 1]; ++e) {
        adjacency.data_ptr<double>()[t * block.num_sources() + edges.columns[e]] =
            block.degrees[t] / static_cast<double>(edges.degree(t));
      }
    }
  }

  at::Tensor of_targets(const at::Tensor& rows) const {
    return rows.narrow(0, 0, adjacency.size(0));
  }
  at::Tensor mean() const { return adjacency.div(of_targets(degrees).clamp_min(1).unsqueeze(1)); }
  at::Tensor symmetric() const {
    const at::Tensor roots = degrees.add(1).sqrt();
    return adjacency.add(identity).div(roots).div(of_targets(roots).unsqueeze(1));
  }
};

at::Tensor dense_gat(const DenseBlock& block, const at::Tensor& x, const Tensors& weights) {
  Tensors heads = x.mm(weights[0].t()).chunk(weights[2].size(0), 1);
  for (int64_t k = 0; k < std::ssize(heads); ++k) {
    const at::Tensor logits = block.of_targets(heads[k].mv(weights[3].select(0, k)))
                                  .unsqueeze(1)
                                  .add(heads[k].mv(weights[2].select(0, k)));
    heads[k] = at::leaky_relu(logits, 0.2)
                   .add(block.adjacency.add(block.identity).log())
                   .softmax(1)
                   .mm(heads[k]);
  }
  return at::cat(heads, 1).add(weights[1]);
}

// All outputs side by side.
at::Tensor dense_node_layer(const NodeLayerSpec& spec, const LayerContext& context,
                            const Tensors& inputs, const Tensors& weights) {
  const DenseBlock block(*gnn::blocks_of(context)[0]);
  const at::Tensor x = inputs[0].mul(shown_dropout_mask(context, spec.in, spec.dropout));
  const at::Tensor h0 = block.of_targets(inputs.back());
  const at::Tensor transformed = x.mm(weights[0].t());
  at::Tensor z;
  if (spec.kind == NodeLayerKind::kLinear) {
    z = transformed.add(weights[1]);
  } else if (spec.kind == NodeLayerKind::kGcn) {
    z = block.symmetric().mm(transformed).add(weights[1]);
  } else if (spec.kind == NodeLayerKind::kSage) {
    z = block.mean().mm(transformed).add(block.of_targets(x).mm(weights[2].t())).add(weights[1]);
  } else if (spec.kind == NodeLayerKind::kGat) {
    z = dense_gat(block, x, weights);
  } else {
    const at::Tensor s = block.symmetric().mm(x).mul(1 - spec.alpha).add(h0, spec.alpha);
    z = s.mul(1 - spec.beta).add(s.mm(weights[0].t()), spec.beta);
  }
  if (spec.activates) {
    z = spec.kind == NodeLayerKind::kGat ? at::elu(z) : z.relu();
  }
  return spec.passes_h0 ? at::cat({z, h0}, 1) : z;
}

// The outputs side by side; then the gradients of the inputs and of the weights.
testing::Differentiated by_node_layer(const Layer& layer, const LayerContext& context,
                                      const Tensors& inputs, const Tensors& weights,
                                      const at::Tensor& grad) {
  Tensors saved;
  Tensors kept;
  const Tensors outputs = layer.forward_all(context, inputs, weights, saved);
  const Tensors grads = grad.chunk(std::ssize(outputs), 1);
  Tensors gradients = layer.backward_input_all(context, saved, weights, grads, true, kept);
  Tensors sums;
  for (const at::Tensor& weight : weights) {
    sums.push_back(at::ones(weight.sizes(), weight.options()));
  }
  layer.backward_weight(context, kept, sums);
  for (const at::Tensor& sum : sums) {
    gradients.push_back(sum.sub(1));
  }
  return {at::cat(outputs, 1), gradients};
}

// With `h0_rows`, the layer has a second input of so many rows.
void expect_like_dense_layer(const NodeLayerSpec& spec, int64_t h0_rows = 0) {
  LayerContext context = irregular_context();
  const LayerPtr layer = node_layer("conv", spec);
  Tensors leaves = {testing::random_tensor({12, spec.in}, at::kDouble, 1)};
  if (h0_rows > 0) {
    leaves.push_back(testing::random_tensor({h0_rows, spec.in}, at::kDouble, 2));
  }
  const std::size_t num_inputs = leaves.size();
  for (const ParameterSpec& parameter : layer->parameters()) {
    leaves.push_back(
        testing::random_tensor(parameter.shape, at::kDouble, 2 + leaves.size()).div(4));
  }
  const auto inputs_of = [&](at::TensorList all) { return all.slice(0, num_inputs).vec(); };
  const auto weights_of = [&](at::TensorList all) { return all.slice(num_inputs).vec(); };
  const auto dense = [&](const Tensors& all) {
    return dense_node_layer(spec, context, inputs_of(all), weights_of(all));
  };
  const at::Tensor grad = testing::random_tensor(dense(leaves).sizes().vec(), at::kDouble, 9);
  const testing::Differentiated expected = testing::by_autograd(dense, leaves, grad);

  for (const auto& [dtype, choice] : {std::pair{at::kDouble, CpuKernels::kAuto},
                                      {at::kFloat, CpuKernels::kAuto},
                                      {at::kFloat, CpuKernels::kLibtorch}}) {
    SCOPED_TRACE(
        fmt::format("{} from {} to {} in {}", layer->kind(), spec.in, spec.out, dtype_name(dtype)));
    context.kernels = choice;
    Tensors given;
    for (const at::Tensor& leaf : leaves) {
      given.push_back(leaf.to(dtype));
    }
    const testing::Differentiated found =
        by_node_layer(*layer, context, inputs_of(given), weights_of(given), grad.to(dtype));
    EXPECT_LT(testing::difference(found.value, expected.value.to(dtype)),
              testing::tolerance(dtype));
    ASSERT_EQ(found.gradients.size(), expected.gradients.size());
    for (std::size_t k = 0; k < found.gradients.size(); ++k) {
      EXPECT_LT(testing::difference(found.gradients[k], expected.gradients[k].to(dtype)),
                testing::tolerance(dtype))
          << "gradient " << k;
    }
  }
}

// A layer that narrows transforms first, and one that widens aggregates first.
TEST(NodeLayers, LinearGcnAndSageEqualDenseAutograd) {
  for (const NodeLayerKind kind :
       {NodeLayerKind::kLinear, NodeLayerKind::kGcn, NodeLayerKind::kSage}) {
    expect_like_dense_layer({.kind = kind, .in = 21, .out = 6, .dropout = 0.3, .activates = true});
    expect_like_dense_layer({.kind = kind, .in = 6, .out = 21, .dropout = 0.3, .activates = true});
    expect_like_dense_layer({.kind = kind, .in = 70, .out = 1});
    expect_like_dense_layer({.kind = kind, .in = 1, .out = 3});
  }
}

// The tests of verify cover the dropout of attention coefficients.
TEST(NodeLayers, GatEqualsDenseAutograd) {
  expect_like_dense_layer(
      {.kind = NodeLayerKind::kGat, .in = 7, .out = 15, .activates = true, .heads = 3});
  expect_like_dense_layer({.kind = NodeLayerKind::kGat, .in = 9, .out = 4});
}

TEST(NodeLayers, GcniiEqualsDenseAutogradAtEveryPlaceInTheModel) {
  NodeLayerSpec spec{.kind = NodeLayerKind::kGcnii,
                     .in = 10,
                     .out = 10,
                     .dropout = 0.6,
                     .activates = true,
                     .alpha = 0.1,
                     .beta = 0.4};
  for (const bool passes_h0 : {true, false}) {
    spec.passes_h0 = passes_h0;
    spec.hop = 0;
    expect_like_dense_layer(spec);
    spec.hop = 1;
    expect_like_dense_layer(spec, 6);
    expect_like_dense_layer(spec, 12);  // as under sampling
  }
}

TEST(NodeLayers, TheMeanOverAllSamplesOfNeighboursIsTheExactOutput) {
  for (const NodeLayerKind kind : {NodeLayerKind::kGcn, NodeLayerKind::kSage}) {
    const LayerPtr layer = node_layer("conv", {.kind = kind, .in = 4, .out = 3});
    Tensors weights;
    for (const ParameterSpec& parameter : layer->parameters()) {
      weights.push_back(testing::random_tensor(parameter.shape, at::kDouble, weights.size()));
    }
    const auto output_with = [&](const std::vector<gnn::Node>& sample) {
      Tensors saved;
      return layer->forward(context_with_block(NeighbourLists(1, sample), {3, 1, 4, 9}),
                            testing::random_tensor({4, 4}, at::kDouble, 7), weights, saved);
    };
    const at::Tensor sum = output_with({1, 2}).add(output_with({1, 3})).add(output_with({2, 3}));
    EXPECT_LT(testing::difference(sum.div(3), output_with({1, 2, 3})), 1e-12) << layer->kind();
  }
}

TEST(NodeLayers, DropoutFollowsNodeAndStepAndKeepsTheMean) {
  const std::vector<gnn::Node> degrees(400, 0);
  LayerContext context = context_with_block({}, degrees, 5);
  const at::Tensor mask = shown_dropout_mask(context, 100, 0.25);
  // 40,000 draws: the mean's standard deviation is 0.003.
  EXPECT_NEAR(mask.mean().item<double>(), 1, 0.015);
  EXPECT_DOUBLE_EQ(mask.max().item<double>(), 1 / 0.75);
  const at::Tensor shifted = shown_dropout_mask(context_with_block({}, degrees, 8), 100, 0.25);
  EXPECT_TRUE(testing::same_bits(mask.narrow(0, 1, 399), shifted.narrow(0, 0, 399)));
  EXPECT_FALSE(testing::same_bits(mask, shifted));
  ++context.step;
  EXPECT_FALSE(testing::same_bits(mask, shown_dropout_mask(context, 100, 0.25)));
  context.training = false;
  EXPECT_EQ(shown_dropout_mask(context, 100, 0.25).min().item<double>(), 1);
}

TEST(NodeLayers, ABatchWithoutAGraphAndWrongSpecsAreRejected) {
  const LayerPtr layer = node_layer("conv", {.kind = NodeLayerKind::kGcn, .in = 2, .out = 2});
  const at::Tensor square = at::ones({2, 2});
  Tensors saved;
  EXPECT_THAT(testing::message_of([&] {
                layer->forward(LayerContext(), square, {square, at::ones({2})}, saved);
              }),
              ::testing::HasSubstr("use a graph dataset"));
  EXPECT_THAT(testing::message_of([] { node_layer("conv", {.in = 2, .out = 2, .dropout = 1}); }),
              ::testing::HasSubstr("[0, 1)"));
  EXPECT_THAT(testing::message_of([] { node_layer("conv", {.in = 2, .out = 3, .heads = 2}); }),
              ::testing::HasSubstr("heads"));
}

at::Tensor node_labels(const std::vector<int64_t>& labels) {
  at::Tensor tensor = at::zeros({std::ssize(labels)}, at::kLong);
  std::copy(labels.begin(), labels.end(), tensor.data_ptr<int64_t>());
  return tensor;
}

TEST(NodeLoss, IsTheCrossEntropyOfTheLabelledNodes) {
  const at::Tensor labelled = node_labels({1, 2, 4});
  for (const at::ScalarType dtype : {at::kFloat, at::kDouble}) {
    const at::Tensor logits = testing::random_tensor({5, 3}, dtype, 1);
    at::Tensor of_labelled;
    const LossSums expected = cross_entropy()->evaluate(logits.index_select(0, labelled),
                                                        node_labels({2, 0, 1}), &of_labelled);
    Tensors gradients;
    const LossSums found =
        node_cross_entropy()->evaluate_all(logits, node_labels({-1, 2, 0, -1, 1}), &gradients);
    EXPECT_EQ(found.loss, expected.loss);
    EXPECT_EQ(found.correct, expected.correct);
    EXPECT_EQ(found.samples, 3);
    EXPECT_EQ(found.predictions, 3);
    EXPECT_EQ(found.weight, 3);
    EXPECT_TRUE(testing::same_bits(gradients[0],
                                   at::zeros({5, 3}, dtype).index_copy(0, labelled, of_labelled)));
  }
}

TEST(NodeLoss, AcceptsNoLabelledNodeAndRejectsUnknownClasses) {
  const at::Tensor logits = at::ones({2, 3});
  at::Tensor gradient;
  EXPECT_EQ(node_cross_entropy()->evaluate(logits, node_labels({-1, -1}), &gradient).samples, 0);
  EXPECT_TRUE(testing::same_bits(gradient, at::zeros({2, 3})));
  for (const int64_t label : {-2, 3}) {
    EXPECT_THAT(testing::message_of([&] {
                  node_cross_entropy()->evaluate(logits, node_labels({0, label}), nullptr);
                }),
                ::testing::HasSubstr(fmt::format("found {}", label)));
  }
}

TEST(NodeModels, HaveThePapersSizesOnCora) {
  const auto on_cora = [](const char* name) {
    return testing::builtin_model(name, "{}", {{1433}}, 7);
  };
  EXPECT_EQ(on_cora("gcn").num_parameters(), 1434 * 16 + 17 * 7);
  EXPECT_EQ(on_cora("gat").num_parameters(), 1436 * 64 + 67 * 7);
  EXPECT_EQ(on_cora("graphsage").num_parameters(), 2867 * 128 + 257 * 128 + 257 * 7);
  EXPECT_EQ(on_cora("gcnii").num_parameters(), 1434 * 64 + 64 * 64 * 64 + 65 * 7);
  EXPECT_DOUBLE_EQ(on_cora("gcn").layers[0]->parameters()[0].bound, std::sqrt(6.0 / (1433 + 16)));
}

TEST(NodeModels, GcniiIsAChainThatPassesTheProjectionOn) {
  const Model model = testing::builtin_model("gcnii", R"({"layers": 3})", {{5}}, 2);
  EXPECT_THAT(model.layer_names(),
              ::testing::ElementsAre("projection", "conv1", "conv2", "conv3", "classifier"));
  EXPECT_EQ(model.num_hops(), 3);
  EXPECT_EQ(model.edges().size(), 4U);
  std::vector<std::size_t> num_outputs;
  for (const TensorSpecs& outputs : layer_outputs(model)) {
    num_outputs.push_back(outputs.size());
  }
  EXPECT_THAT(num_outputs, ::testing::ElementsAre(1U, 2U, 2U, 1U, 1U));
  EXPECT_DOUBLE_EQ(dynamic_cast<const NodeLayer&>(*model.layers[2]).spec().beta, std::log(1.25));
}

TEST(NodeModels, RejectImagesAndOptionsOutOfRange) {
  EXPECT_THAT(testing::message_of([] {
                testing::builtin_model("gcn", "{}", {{1, 4, 4}}, 3);
              }),
              ::testing::HasSubstr("use a graph dataset"));
  EXPECT_THAT(
      testing::message_of([] { testing::builtin_model("gcnii", R"({"alpha": 2})", {{4}}, 3); }),
      ::testing::HasSubstr("from 0 to 1"));
}

TEST(NodeClassifiers, AcceptAnyNumberOfFeatures) {
  const TensorSpecs nodes = {{{1}}, {{1433}, at::kDouble}};
  for (const char* name : {"gcn", "graphsage", "gat", "gcnii"}) {
    for (const TensorSpec& input : nodes) {
      const Model model = testing::builtin_model(name, "{}", input, 7);
      EXPECT_EQ(model.name, name);
      EXPECT_EQ(check_model(model).back(), (TensorSpec{{7}, input.dtype, true})) << name;
      EXPECT_EQ(model.predictions(), 1) << name;
    }
  }
}

}  // namespace
}  // namespace millrace
