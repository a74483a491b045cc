// The graphs that the device passes rewrite, on a simulated GPU against the original ones on the
// CPU.
#include <ATen/Context.h>
#include <ATen/ops/arange.h>
#include <ATen/ops/ones.h>
#include <ATen/ops/tensor.h>
#include <ATen/ops/zeros.h>
#include <gtest/gtest.h>

#include <cmath>
#include <map>
#include <string>
#include <utility>
#include <vector>

#include "millrace/model/device.h"
#include "millrace/model/exec/graph_layer.h"
#include "millrace/model/float32_mode.h"
#include "millrace/model/layers.h"
#include "millrace/model/ops/operators.h"
#include "millrace/model/ops/random_words.h"
#include "millrace/model/transforms/autocast.h"
#include "tests/support/simulated_gpu.h"

namespace millrace {
namespace {

using FusedOnADevice = ::millrace::testing::OnSimulatedGpus;

namespace gpus = ::millrace::testing;

// CUDA has no fused attention in float64, so those tests compare in float32.
constexpr const char* kFusedAttention = "aten::_scaled_dot_product_efficient_attention";
constexpr double kFloat32Tolerance = 1e-5;

at::Tensor wave_of(at::IntArrayRef shape, double frequency) {
  return at::arange(at::ones(shape).numel(), at::kDouble).mul(frequency).sin().view(shape);
}

// Like a converted layer's: the last of its inputs holds the symbols.
LayerGraphs graphs_with_symbols(std::size_t num_tensors) {
  LayerGraphs graphs = new_layer_graphs(num_tensors + 1, 0);
  graphs.is_converted = true;
  graphs.symbols = graphs.inputs.back();
  graphs.key = graphs.new_value();
  return graphs;
}

LayerPtr layer_running(const LayerGraphs& graphs) {
  LayerDefinition layer{.name = "layer", .num_inputs = graphs.inputs.size()};
  layer.graphs = [graphs](std::size_t) { return graphs; };
  return make_graph_layer(std::move(layer));
}

// The output and then the input gradients, on the host. The output is also its own gradient.
Tensors both_passes_on(at::Device device, const Layer& layer, Tensors inputs,
                       LayerContext context = {}, bool copies_saved = false) {
  const ParameterStore store(inputs[0].scalar_type() == at::kFloat ? at::kFloat : at::kDouble,
                             device);
  inputs.push_back(at::tensor({inputs[0].size(0), inputs[0].size(0)}, at::kLong));
  context.store = &store;
  context.host_batch = inputs;
  for (std::size_t i = 0; i + 1 < inputs.size(); ++i) {
    move_to(inputs[i], device);
  }
  Tensors saved;
  Tensors kept;
  const Tensors outputs = layer.forward_all(context, inputs, {}, saved);
  for (at::Tensor& tensor : saved) {
    tensor = copies_saved ? tensor.clone() : tensor;
  }
  Tensors results = {on_host(outputs[0])};
  for (const at::Tensor& each : layer.backward_input_all(context, saved, {}, outputs, true, kept)) {
    if (each.defined()) {
      results.push_back(on_host(each));
    }
  }
  return results;
}

void expect_all_within(const Tensors& found, const Tensors& expected, double tolerance) {
  ASSERT_EQ(found.size(), expected.size());
  for (std::size_t i = 0; i < found.size(); ++i) {
    ASSERT_EQ(found[i].sizes(), expected[i].sizes()) << i;
    EXPECT_LE(found[i].sub(expected[i]).abs().max().item<double>(), tolerance) << i;
  }
}

// Returns the device's counts.
gpus::GpuEvents expect_cpu_results(const Layer& layer, const Tensors& inputs) {
  gpus::take_gpu_events();
  expect_all_within(both_passes_on(gpus::simulated_gpu(), layer, inputs),
                    both_passes_on(at::kCPU, layer, inputs),
                    inputs[0].scalar_type() == at::kFloat ? kFloat32Tolerance : 1e-12);
  return gpus::take_gpu_events();
}

struct AttentionOptions {
  bool has_mask = false;
  bool is_causal = false;
  double dropout = 0;
  bool learns_mask = false;
  int diagonal = 9;  // the mask is its input's tril() up to this one
};

// Of query, key, value and mask.
LayerPtr attention_with(const AttentionOptions& options) {
  LayerGraphs graphs = graphs_with_symbols(4);
  const GraphValues in = graphs.inputs;
  const GraphBuilder forward(graphs, graphs.forward);
  const GraphValue mask =
      options.has_mask ? forward("aten::tril", {in[3], options.diagonal}) : GraphValue();
  GraphList arguments = {in[0],
                         in[1],
                         in[2],
                         mask,
                         GraphValue(),
                         options.is_causal,
                         0.5,
                         "safe",
                         options.dropout,
                         0,
                         3,
                         graphs.key,
                         0,
                         1};
  const GraphValues out = forward.call("millrace::attention", arguments, 2);
  graphs.forward.outputs.push_back(out[0]);
  for (const GraphValue value : {graphs.gradients[0], out[0], out[1]}) {
    arguments.emplace_back(value);
  }
  arguments.emplace_back(options.learns_mask);
  graphs.input_gradient.outputs = GraphBuilder(graphs, graphs.input_gradient)
                                      .call("millrace::attention_backward", arguments, 4);
  return layer_running(graphs);
}

Tensors attention_operands(const at::Tensor& mask, int64_t key_heads = 4, int64_t width = 8) {
  return {wave_of({2, 4, 5, width}, 0.83).to(at::kFloat),
          wave_of({2, key_heads, 5, width}, 0.37).to(at::kFloat),
          wave_of({2, key_heads, 5, width}, 1.91).to(at::kFloat), mask};
}

TEST_F(FusedOnADevice, AttentionTakesMasksAndGroupedKeysInOneCall) {
  const at::Tensor bias = wave_of({2, 1, 5, 5}, 2.3).to(at::kFloat);
  for (const int64_t key_heads : {4, 2, 1}) {
    for (const bool causal : {false, true}) {
      SCOPED_TRACE(std::to_string(key_heads) + (causal ? ", causal" : ""));
      const auto calls = [&](AttentionOptions options, const at::Tensor& mask) {
        options.is_causal = causal;
        return expect_cpu_results(*attention_with(options), attention_operands(mask, key_heads))
            .calls[kFusedAttention];
      };
      EXPECT_EQ(calls({}, bias), 1);
      EXPECT_EQ(calls({.has_mask = true}, bias), 1);
      EXPECT_EQ(calls({.has_mask = true}, bias.gt(0)), 1);
      EXPECT_EQ(calls({.has_mask = true, .learns_mask = true}, bias), 1);
    }
  }
}

TEST_F(FusedOnADevice, OnlyACausalMaskBecomesTheFlag) {
  const auto needs_no_mask = [](int diagonal, const at::Tensor& source) {
    const gpus::GpuEvents events = expect_cpu_results(
        *attention_with({.has_mask = true, .diagonal = diagonal}), attention_operands(source));
    const std::string without_mask =
        std::string(kFusedAttention) + " Float[2,4,5,8] Float[2,4,5,8] Float[2,4,5,8]";
    return std::ranges::count(events.operators, without_mask) == 1;
  };
  const at::Tensor full = at::ones({2, 1, 5, 5}, at::kBool);
  const at::Tensor padded = full.clone();
  padded.select(0, 1).select(2, 3).fill_(false);
  EXPECT_TRUE(needs_no_mask(0, full));
  EXPECT_FALSE(needs_no_mask(0, padded));
  EXPECT_FALSE(needs_no_mask(1, full));
  EXPECT_FALSE(needs_no_mask(0, full.to(at::kFloat)));
  // It hides nothing. As a causal flag it would give other results than the CPU's.
  EXPECT_TRUE(needs_no_mask(0, at::ones({1, 1}, at::kBool)));
}

TEST_F(FusedOnADevice, AttentionWithoutAKernelKeepsItsScoresInFloat32) {
  const LayerPtr layer = attention_with({.is_causal = true});
  Tensors inputs = attention_operands(at::ones({1}), 2, /*width=*/3);
  EXPECT_EQ(expect_cpu_results(*layer, inputs).calls[kFusedAttention], 0);
  for (std::size_t i = 0; i < 3; ++i) {
    inputs[i] = inputs[i].mul(i < 2 ? 1000 : 1).to(at::kHalf);  // scores far above 65504
  }
  const at::Tensor output = both_passes_on(gpus::simulated_gpu(), *layer, inputs)[0];
  EXPECT_EQ(output.scalar_type(), at::kHalf);
  EXPECT_TRUE(output.isfinite().all().item<bool>());
}

TEST_F(FusedOnADevice, AttentionDropoutDependsOnStepAndMicrobatchAlone) {
  const at::Device device = gpus::simulated_gpu();
  const LayerPtr layer = attention_with({.dropout = 0.5});
  const Tensors inputs = attention_operands(at::ones({1}));
  at::Generator generator = at::globalContext().defaultGenerator(device);
  gpus::take_gpu_events();
  const Tensors first = both_passes_on(device, *layer, inputs);
  EXPECT_EQ(gpus::take_gpu_events().calls[kFusedAttention], 1);
  generator.set_current_seed(77);
  // A copy of the tape is useless, so this backward pass repeats the forward pass.
  expect_all_within(both_passes_on(device, *layer, inputs, {}, /*copies_saved=*/true), first, 0);
  EXPECT_EQ(generator.current_seed(), 77U);
  EXPECT_FALSE(both_passes_on(device, *layer, inputs, {.step = 1})[0].equal(first[0]));
  EXPECT_FALSE(both_passes_on(device, *layer, inputs, {.first_place = 2})[0].equal(first[0]));
  const ExactFloat32 exact;
  EXPECT_EQ(expect_cpu_results(*layer, inputs).calls[kFusedAttention], 0);
}

// For a layer that calls no collective.
class IdlePeers final : public LayerPeers {
 public:
  int part() const override { return 0; }
  int parts() const override { return 2; }
  at::Tensor gather(const at::Tensor& /*own*/, int64_t /*dim*/) override { return {}; }
  at::Tensor sum(at::Tensor /*own*/) override { return {}; }
  Tensors exchange(const Tensors& /*outgoing*/, const std::vector<bool>& /*incoming*/,
                   at::Device /*device*/) override {
    return {};
  }
};

TEST_F(FusedOnADevice, AttentionThatTensorParallelismReplicatesIsUnfused) {
  const LayerPtr layer = attention_with({.is_causal = true, .dropout = 0.5});
  const Tensors inputs = attention_operands(at::ones({1}));
  IdlePeers peers;
  gpus::take_gpu_events();
  expect_all_within(both_passes_on(gpus::simulated_gpu(), *layer, inputs, {.peers = &peers}),
                    both_passes_on(at::kCPU, *layer, inputs), kFloat32Tolerance);
  EXPECT_EQ(gpus::take_gpu_events().calls[kFusedAttention], 0);
}

TEST_F(FusedOnADevice, RandomWordsAreTheHosts) {
  const at::Tensor key = at::tensor({5, 2, 7, 3}, at::kLong);
  const std::vector<int64_t> size = {3, 6, 7};
  for (const int64_t batch_dim : {-1, 0, 1}) {
    const at::Tensor expected = internal::uniform_on(at::kCPU, size, batch_dim, 4, key);
    const internal::RandomWords words(internal::uniform_draws(size, batch_dim, 4, key),
                                      gpus::simulated_gpu());
    EXPECT_TRUE(on_host(words.uniform()).view(size).equal(expected));
    const auto drawn = expected.flatten()[9].item<float>();
    for (const float bound : {0.0F, 0.3F, drawn, std::nextafter(drawn, 1.0F), 1.0F, 2.0F}) {
      EXPECT_TRUE(on_host(words.uniform_below(bound)).view(size).equal(expected.lt(bound)));
    }
  }
}

constexpr double kKeptShare = 0.75;

// Of 64 samples, with a mask of so many columns that is drawn in another shape.
LayerPtr traced_dropout(int columns, double divisor = kKeptShare) {
  LayerGraphs graphs = graphs_with_symbols(1);
  const GraphBuilder op(graphs, graphs.forward);
  const GraphValue draws = op("millrace::uniform", {GraphList{64, 1, columns}, 0, 2, graphs.key});
  const GraphValue kept =
      op("aten::lt.Scalar", {op("aten::reshape", {draws, GraphList{64, -1}}), kKeptShare});
  const GraphValue noise = op(
      "aten::div.Scalar", {op("aten::_to_copy", {kept, static_cast<int>(at::kDouble)}), divisor});
  graphs.forward.outputs.push_back(op("aten::mul.Tensor", {graphs.inputs[0], noise}));
  graphs.input_gradient.outputs.push_back(GraphBuilder(graphs, graphs.input_gradient)(
      "aten::mul.Tensor", {graphs.gradients[0], noise}));
  return layer_running(graphs);
}

// Ten standard deviations of the share of 64 x 70 elements are 0.065.
void expect_one_dropout_kernel(const Layer& layer) {
  const at::Tensor input = wave_of({64, 70}, 0.83).add(2);
  gpus::take_gpu_events();
  const Tensors found = both_passes_on(gpus::simulated_gpu(), layer, {input});
  const std::map<std::string, int64_t> expected = {{"aten::_fused_dropout", 1},
                                                   {"aten::native_dropout_backward", 1}};
  EXPECT_EQ(gpus::take_gpu_events().calls, expected);
  const at::Tensor kept = found[0].ne(0).to(at::kDouble);
  EXPECT_NEAR(kept.mean().item<double>(), kKeptShare, 0.065);
  const at::Tensor output = input.mul(kept).div(kKeptShare);
  expect_all_within(found, {output, output.div(kKeptShare)}, 1e-12);
}

TEST_F(FusedOnADevice, DropoutIsOneKernelPerPass) {
  expect_one_dropout_kernel(*traced_dropout(70));
  expect_one_dropout_kernel(*dropout("drop", 1 - kKeptShare));
}

TEST_F(FusedOnADevice, DropoutDependsOnSeedStepSiteAndMicrobatchAlone) {
  const at::Device device = gpus::simulated_gpu();
  const auto output = [&device](const LayerPtr& layer, const LayerContext& context) {
    return both_passes_on(device, *layer, {wave_of({64, 7}, 0.83)}, context)[0];
  };
  at::Generator generator = at::globalContext().defaultGenerator(device);
  for (const LayerPtr& layer : {traced_dropout(7), dropout("drop", 0.5)}) {
    const at::Tensor first = output(layer, {});
    generator.set_current_seed(generator.current_seed() + 1);
    EXPECT_TRUE(output(layer, {}).equal(first));
    EXPECT_FALSE(output(layer, {.seed = 1}).equal(first));
    EXPECT_FALSE(output(layer, {.step = 1}).equal(first));
    EXPECT_FALSE(output(layer, {.first_place = 64}).equal(first));
  }
  EXPECT_FALSE(output(dropout("one", 0.5), {}).equal(output(dropout("other", 0.5), {})));
}

TEST_F(FusedOnADevice, UnfusedDropoutHasTheCpusMask) {
  const Tensors inputs = {wave_of({64, 7}, 0.83)};
  expect_cpu_results(*traced_dropout(/*columns=*/1), inputs);
  expect_cpu_results(*traced_dropout(7, /*divisor=*/0.5), inputs);
  for (const LayerPtr& layer : {traced_dropout(7), dropout("drop", 0.5)}) {
    IdlePeers peers;
    expect_all_within(both_passes_on(gpus::simulated_gpu(), *layer, inputs, {.peers = &peers}),
                      both_passes_on(at::kCPU, *layer, inputs), 1e-12);
    const ExactFloat32 exact;
    gpus::GpuEvents counts = expect_cpu_results(*layer, inputs);
    EXPECT_EQ(counts.calls["aten::_philox_randint_"], 1);
    EXPECT_EQ(counts.host_waits, 2);  // for the two results
    EXPECT_LT(counts.operators.size(), 7U);
  }
}

TEST_F(FusedOnADevice, ImagesOf16BitsAreChannelsLastUnlessStridesMatter) {
  // Small integers, so that every sum is exact.
  const Tensors inputs = {wave_of({2, 3, 4, 4}, 0.83).round().to(at::kFloat),
                          wave_of({2, 3, 2, 2}, 0.37).round().to(at::kFloat)};
  const GraphList ones = {1, 1};
  const GraphList zeros = {0, 0};
  for (const bool views : {false, true}) {
    LayerGraphs graphs = graphs_with_symbols(2);
    const GraphValues in = graphs.inputs;
    const GraphBuilder forward(graphs, graphs.forward);
    const GraphBuilder backward(graphs, graphs.input_gradient);
    graphs.forward.outputs.push_back(forward(
        "aten::convolution", {in[0], in[1], GraphValue(), ones, zeros, ones, false, zeros, 1}));
    const GraphValue gradient =
        backward.call("aten::convolution_backward",
                      {graphs.gradients[0], in[0], in[1], GraphArgument(), ones, zeros, ones, false,
                       zeros, 1, GraphList{true, false, false}},
                      3)[0];
    graphs.input_gradient.outputs.push_back(
        views ? backward("aten::view", {gradient, GraphList{2, 48}}) : gradient);
    const LayerPtr layer = layer_running(graphs);
    const LayerPtr mixed = internal::autocast_layer(
        dynamic_cast<const GraphLayer&>(*layer),
        ParameterStore(at::kFloat, gpus::simulated_gpu(), Precision::kBf16),
        TensorSpecs(1, TensorSpec{{3, 4, 4}, at::kFloat}), {});
    const Tensors found = both_passes_on(gpus::simulated_gpu(), *mixed, inputs);
    EXPECT_EQ(found[0].is_contiguous(at::MemoryFormat::ChannelsLast), !views);
    expect_all_within(
        found, both_passes_on(at::kCPU, *layer, inputs, {.kernels = CpuKernels::kLibtorch}), 0);
  }
}

TEST_F(FusedOnADevice, BatchNormAndPoolingKeep16Bits) {
  LayerGraphs graphs = graphs_with_symbols(5);
  const GraphValues in = graphs.inputs;
  const GraphBuilder forward(graphs, graphs.forward);
  const GraphBuilder backward(graphs, graphs.input_gradient);
  const GraphValues norm = forward.call("aten::_native_batch_norm_legit_functional",
                                        {in[0], in[1], in[2], in[3], in[4], true, 0.1, 1e-5}, 5);
  const GraphValues pool = forward.call("aten::max_pool2d_with_indices", {norm[0], 2, 2}, 2);
  graphs.forward.outputs.push_back(pool[0]);
  const GraphValue spread = backward("aten::max_pool2d_with_indices_backward",
                                     {graphs.gradients[0], norm[0], 2, 2, 0, 1, false, pool[1]});
  graphs.input_gradient.outputs.push_back(
      backward.call("aten::native_batch_norm_backward",
                    {spread, in[0], in[1], GraphValue(), GraphValue(), norm[1], norm[2], true, 1e-5,
                     GraphList{true, true, true}},
                    3)[0]);
  const LayerPtr layer = layer_running(graphs);
  const Tensors inputs = {wave_of({2, 3, 4, 4}, 0.83).mul(4).round().to(at::kBFloat16),
                          at::ones({3}), at::zeros({3}), at::zeros({3}), at::ones({3})};
  const auto results_on = [&](at::Device device) {
    const LayerPtr mixed =
        internal::autocast_layer(dynamic_cast<const GraphLayer&>(*layer),
                                 ParameterStore(at::kFloat, device, Precision::kBf16),
                                 TensorSpecs(1, TensorSpec{{3, 4, 4}, at::kBFloat16}), {});
    return both_passes_on(device, *mixed, inputs);
  };
  const Tensors found = results_on(gpus::simulated_gpu());
  const Tensors expected = results_on(at::kCPU);
  EXPECT_EQ(found[0].scalar_type(), at::kBFloat16);
  EXPECT_EQ(expected[0].scalar_type(), at::kFloat);
  expect_all_within(found, expected, 0x1p-7);  // the spacing of bfloat16 between 1 and 2
}

}  // namespace
}  // namespace millrace
