// Fused models against the same layers one by one, which other tests compare with autograd.
#include "millrace/methods/fusion/torch/fuse_layers.h"

#include <gmock/gmock.h>

#include <algorithm>

#include "millrace/methods/fusion/torch/wavefront_operators.h"
#include "millrace/model/exec/graph_layer.h"
#include "millrace/model/intra_op.h"
#include "millrace/model/stage.h"
#include "tests/model/reference.h"

namespace millrace::testing {
namespace {

Model fusable_resnet() {
  return builtin_model("resnet18", R"({"width": 2})", {{1, 16, 16}, at::kDouble}, 5, at::kDouble);
}

Model fusable_token_model(const std::string& name, const std::string& options) {
  return builtin_model(name, options, {{11}, at::kLong}, 5);
}

at::Tensor fusion_samples(TensorSpec spec, uint64_t seed) {
  spec.sample_shape.insert(spec.sample_shape.begin(), 3);
  const at::Tensor values = random_tensor(spec.sample_shape, at::kDouble, seed);
  return (spec.dtype == at::kLong ? values.mul(100).floor().remainder(5) : values).to(spec.dtype);
}

// The output, initial weights, gradients and buffers of one training pass.
StateDict fusion_pass(const Model& model) {
  const Stage stage(model, 0, static_cast<int>(model.layers.size()));
  at::Tensor flat = stage.new_flat();
  stage.initialize(flat, 3);
  const at::Tensor sums = stage.new_flat();
  const Tensors buffers = stage.new_buffers();
  const Tensors inputs = {fusion_samples(model.input, 1)};
  Stash stash;
  LossSums loss;
  StateDict results;
  results["output"] = stage
                          .forward({.first_place = 2, .buffers = buffers}, inputs,
                                   stage.views(flat), fusion_samples(model.target, 2), stash, loss)
                          .at(0)
                          .clone();
  stage.backward(stash, stage.views(flat), {}, stage.views(sums));
  results["weights"] = flat;
  for (const ParameterSlot& slot : stage.slots()) {
    results[slot.name] = sums.narrow(0, slot.offset, slot.elements);
  }
  for (std::size_t b = 0; b < buffers.size(); ++b) {
    results[stage.buffer_slots()[b].name] = buffers[b];
  }
  return results;
}

Model expect_fusion_keeps_results(Model model, const FusionConfig& config) {
  const StateDict expected = fusion_pass(model);
  fuse_layers(model, config);
  const StateDict found = fusion_pass(model);
  EXPECT_EQ(found.size(), expected.size());
  for (const auto& [name, tensor] : expected) {
    EXPECT_LE(difference(found.at(name), tensor), tolerance(model.dtype())) << name;
  }
  return model;
}

LayerGraphs fused_graphs_at(const Model& model, std::size_t index) {
  const LayerDefinition& layer =
      dynamic_cast<const GraphLayer&>(*model.layers.at(index)).definition();
  return layer.graphs(layer.num_inputs);
}

int64_t count_fused_nodes(const Graph& graph, const std::string& op) {
  return std::ranges::count(graph.nodes, op, &GraphNode::op);
}

TEST(FuseLayers, BatchNormAndSkipConnections) {
  const Model model = expect_fusion_keeps_results(
      fusable_resnet(), {.layers = {"..relu1", "g1a.conv2..g1a.relu2", "pool.."}});
  EXPECT_EQ(model.layers.size(), fusable_resnet().layers.size() - 6);
  EXPECT_EQ(model.layers.front()->name(), "conv1..relu1");
  EXPECT_EQ(count_fused_nodes(fused_graphs_at(model, 0).forward, "aten::relu_"), 1);
}

TEST(FuseLayers, ATiedWeightInsideBeforeAndAfterTheRange) {
  for (const char* range : {"..", "positions..", "..positions"}) {
    SCOPED_TRACE(range);
    expect_fusion_keeps_results(
        fusable_token_model("gpt", R"({"layers": 1, "width": 8, "heads": 2, "tied": true})"),
        {.layers = {range}});
  }
}

TEST(FuseLayers, LstmLayersFormOneWavefrontWhoseThreadsChangeNoBit) {
  for (const char* options : {R"({"layers": 3, "width": 19, "dropout": 0.3})",
                              R"({"layers": 2, "width": 8, "dropout": 0})"}) {
    SCOPED_TRACE(options);
    const Model model = expect_fusion_keeps_results(fusable_token_model("lstm-lm", options),
                                                    {.layers = {"lstm1.."}, .wavefront_steps = 3});
    const LayerGraphs graphs = fused_graphs_at(model, model.layers.size() - 1);
    EXPECT_EQ(count_fused_nodes(graphs.forward, wavefront::kForward), 1);
    EXPECT_EQ(count_fused_nodes(graphs.input_gradient, wavefront::kBackward), 1);
    const StateDict expected = fusion_pass(model);
    for (const int threads : {2, 4, 1}) {
      set_intra_op_threads(threads);
      for (const auto& [name, tensor] : fusion_pass(model)) {
        EXPECT_TRUE(same_bits(tensor, expected.at(name))) << name << " on " << threads;
      }
    }
  }
}

TEST(FuseLayers, AWrongRangeIsExplained) {
  const auto expect_error = [](const std::vector<std::string>& ranges, const char* text) {
    Model model = fusable_resnet();
    EXPECT_THAT(message_of([&] { fuse_layers(model, {.layers = ranges}); }),
                ::testing::HasSubstr(text));
  };
  expect_error({"conv1..nothing"}, "no layer `nothing`; its layers are conv1, ");
  expect_error({""}, "no layer ``");
  expect_error({"relu1..conv1"}, "ends before it begins");
  expect_error({"..relu1", "relu1", "fc"}, "`relu1` is in two ranges");
  expect_error({"relu1..g1a.conv1"}, "`g1a.add` reads the output of `relu1`");
  expect_error({".."}, "may have buffers");
}

}  // namespace
}  // namespace millrace::testing
