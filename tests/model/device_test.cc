// Layers, losses and converted graphs on a simulated GPU against the CPU.
#include "millrace/model/device.h"

#include <ATen/ops/arange.h>
#include <ATen/ops/ones.h>
#include <gmock/gmock.h>

#include <memory>
#include <string>
#include <vector>

#include "millrace/model/convert/converted.h"
#include "millrace/model/float32_mode.h"
#include "millrace/model/internal/device_loss.h"
#include "millrace/model/layers.h"
#include "millrace/model/stage.h"
#include "tests/base/caught.h"
#include "tests/support/simulated_gpu.h"

namespace millrace {
namespace {

using OnADevice = ::millrace::testing::OnSimulatedGpus;

using ::testing::HasSubstr;
using testing::simulated_gpu;
using testing::take_gpu_events;

constexpr int64_t kKeyBytes = 16;

at::Tensor sine_values(at::IntArrayRef shape) {
  const at::Tensor ones = at::ones(shape, at::kDouble);
  return at::arange(ones.numel(), at::kDouble).mul(0.83).sin().view(shape);
}

double distance_to(const at::Tensor& there, const at::Tensor& expected) {
  return on_host(there).sub(expected).abs().max().item<double>();
}

TEST_F(OnADevice, TheSimulatorRejectsMixedTensorsAndCountsReads) {
  const at::Tensor host = sine_values({2, 2});
  const at::Tensor there = host.to(simulated_gpu());
  EXPECT_THROW(there.mm(host), c10::Error);
  EXPECT_THROW(there.mm(host.to(simulated_gpu(1))), c10::Error);
  take_gpu_events();
  EXPECT_DOUBLE_EQ(there.mul(2).sum().item<double>(), 2 * host.sum().item<double>());
  EXPECT_EQ(take_gpu_events().to_host, 8);
}

TEST_F(OnADevice, DropoutDrawsTheHostsMaskFromAKeyPerSample) {
  const LayerPtr layer = dropout("drop", 0.4);
  const LayerContext context{.seed = 9, .step = 3, .first_place = 5};
  for (const at::ScalarType dtype : {at::kFloat, at::kDouble}) {
    const at::Tensor input = sine_values({3, 5, 7}).to(dtype);
    const at::Tensor there = input.to(simulated_gpu());
    Tensors saved;
    take_gpu_events();
    const at::Tensor output = layer->forward(context, there, {}, saved);
    const testing::GpuEvents traffic = take_gpu_events();
    EXPECT_EQ(traffic.to_device, 3 * kKeyBytes);
    EXPECT_EQ(traffic.to_host, 0);
    EXPECT_TRUE(on_host(output).equal(layer->forward(context, input, {}, saved)));
  }
}

TEST_F(OnADevice, EmbeddingChecksIndicesWhereverTheyAre) {
  const LayerPtr layer = embedding("table", 4, 3, at::kDouble);
  const Tensors table = {sine_values({4, 3}).to(simulated_gpu())};
  for (const at::Device device : {at::Device(at::kCPU), simulated_gpu()}) {
    Tensors saved;
    const at::Tensor indices = at::arange(5, at::kLong).to(device);
    take_gpu_events();
    const at::Tensor rows = layer->forward({}, indices.narrow(0, 0, 4), table, saved);
    EXPECT_EQ(take_gpu_events().host_waits, device.is_cpu() ? 0 : 1);
    EXPECT_EQ(distance_to(rows, sine_values({4, 3})), 0);
    EXPECT_THAT(caught([&] { layer->forward({}, indices, table, saved); }).message(),
                HasSubstr("expects values in [0, 4), found 4"));
  }
}

void expect_same_loss(const Loss& loss, const at::Tensor& output, const at::Tensor& target) {
  SCOPED_TRACE(loss.kind());
  ASSERT_TRUE(loss.runs_on_devices());
  at::Tensor expected_gradient;
  const LossSums expected = loss.evaluate(output, target, &expected_gradient);
  const at::Tensor there = output.to(simulated_gpu());
  at::Tensor gradient;
  take_gpu_events();
  EXPECT_NEAR(loss.evaluate(there, target, &gradient).loss, expected.loss, 1e-12);
  EXPECT_EQ(take_gpu_events().to_host, 8);
  EXPECT_EQ(gradient.device(), simulated_gpu());
  EXPECT_LE(distance_to(gradient, expected_gradient), 1e-13);
  const LossSums evaluated = loss.evaluate(there, target, nullptr);
  EXPECT_EQ(evaluated.correct, expected.correct);
  EXPECT_EQ(evaluated.samples, expected.samples);

  at::Tensor queued_gradient;
  testing::take_gpu_events();
  const auto [sum, samples] =
      dynamic_cast<const internal::DeviceLoss&>(loss).enqueue(there, target, queued_gradient);
  EXPECT_EQ(testing::take_gpu_events().host_waits, 0);
  EXPECT_NEAR(sum.item<double>(), expected.loss, 1e-12);
  EXPECT_EQ(samples, expected.samples);
  EXPECT_LE(distance_to(queued_gradient, expected_gradient), 1e-13);
}

TEST_F(OnADevice, BuiltinLossesAgreeWithTheirLoops) {
  const at::Tensor logits = sine_values({12, 3}).mul(4);
  const at::Tensor labels = at::arange(12, at::kLong).remainder(3);
  const at::Tensor with_background = at::arange(12, at::kLong).remainder(4);
  expect_same_loss(*cross_entropy(), logits, labels);
  expect_same_loss(*cross_entropy(), logits.view({3, 4, 3}), labels.view({3, 4}));
  expect_same_loss(*focal_loss(), logits, with_background);
  expect_same_loss(*focal_loss(0.5, 1.5), logits.sub(3), with_background);
  expect_same_loss(*half_squared_error(), logits, sine_values({12, 3}));
  const at::Tensor there = logits.to(simulated_gpu());
  EXPECT_THAT(caught([&] { cross_entropy()->evaluate(there, with_background, nullptr); }).message(),
              HasSubstr("expects targets in [0, 3), found 3"));
  EXPECT_THAT(caught([&] { focal_loss()->evaluate(there, labels.add(2), nullptr); }).message(),
              HasSubstr("expects targets in [0, 3]"));
}

// Has a constant, factories with and without a device, random draws with and without a batch
// dimension, and grouped-query attention with a mask. The weight "gradient" only reads all three
// gradients of the attention. `add` is the operator that adds the constant.
Model converted_attention(const std::string& add = "aten::add.Tensor") {
  const std::string text = R"({"artifact": "model", "version": 1, "name": "attention",
    "dtype": "float64", "purpose": "train", "example": {}, "guards": [],
    "inputs": [{"name": "x", "dtype": "float64", "shape": ["B", 2, 3, 4]}],
    "tensors": [
      {"name": "w", "kind": "parameter", "dtype": "float64", "shape": [4], "state_names": ["w"]},
      {"name": "c", "kind": "constant", "dtype": "float64", "shape": [4], "state_names": ["c"]}],
    "layers": [{"name": "all", "parameters": ["w"], "buffers": [],
      "outputs": [{"dtype": "float64", "shape": [], "gradient": true}],
      "forward": {"outputs": ["loss"], "nodes": [
        {"op": "aten::mul.Tensor", "args": [{"value": "input.0"}, {"value": "tensor.w"}],
         "outputs": ["q"]},
        {"op": "aten::slice.Tensor", "args": [{"value": "input.0"}, 1, 0, 1], "outputs": ["head"]},
        {"op": ")" + add + R"(", "args": [{"value": "head"}, {"value": "tensor.c"}],
         "outputs": ["k"]},
        {"op": "millrace::uniform", "args": [[3, {"size": "B"}, 1, 4], 1, 7, {"value": "key"}],
         "outputs": ["draws"]},
        {"op": "aten::permute", "args": [{"value": "draws"}, [1, 2, 0, 3]], "outputs": ["u"]},
        {"op": "aten::mul.Tensor", "args": [{"value": "head"}, {"value": "u"}], "outputs": ["v"]},
        {"op": "aten::arange", "args": [3, {"dtype": "float64"}, null, {"device": "cpu"}],
         "outputs": ["places"]},
        {"op": "aten::ones", "args": [[3, 1], {"dtype": "float64"}], "outputs": ["ones"]},
        {"op": "aten::mul.Tensor", "args": [{"value": "ones"}, {"value": "places"}],
         "outputs": ["bias"]},
        {"op": "millrace::uniform", "args": [[3, 3], -1, 8, {"value": "key"}], "outputs": ["noise"]},
        {"op": "aten::mul.Tensor", "args": [{"value": "bias"}, {"value": "noise"}],
         "outputs": ["mask"]},
        {"op": "aten::_scaled_dot_product_flash_attention_for_cpu",
         "args": [{"value": "q"}, {"value": "k"}, {"value": "v"}, 0.0, true, {"value": "mask"}],
         "outputs": ["out", "lse"]},
        {"op": "millrace::rms_norm", "args": [{"value": "out"}, {"value": "tensor.c"}, 0.1],
         "outputs": ["normed", null]},
        {"op": "millrace::rotary",
         "args": [{"value": "normed"}, {"value": "k"}, {"value": "v"}, false, false],
         "outputs": ["turned"]},
        {"op": "aten::lt.Scalar", "args": [{"value": "noise"}, 0.7], "outputs": ["visible"]},
        {"op": "millrace::attention",
         "args": [{"value": "turned"}, {"value": "k"}, {"value": "v"}, {"value": "visible"}, null,
                  false, null, "safe", 0.25, 0, 9, {"value": "key"}],
         "outputs": ["dropped", null]},
        {"op": "aten::add.Tensor", "args": [{"value": "out"}, {"value": "dropped"}],
         "outputs": ["both"]},
        {"op": "aten::sum", "args": [{"value": "both"}], "outputs": ["loss"]}]},
      "input_gradient": {"outputs": [], "nodes": []},
      "weight_gradient": {"outputs": ["dw"], "nodes": [
        {"op": "aten::mul.Tensor", "args": [{"value": "input.0"}, {"value": "gradient.0"}],
         "outputs": ["g"]},
        {"op": "aten::_scaled_dot_product_flash_attention_for_cpu_backward",
         "args": [{"value": "g"}, {"value": "q"}, {"value": "k"}, {"value": "v"}, {"value": "out"},
                  {"value": "lse"}, 0.0, true, {"value": "mask"}],
         "outputs": ["dq", "dk", "dv"]},
        {"op": "aten::addcmul", "args": [{"value": "dq"}, {"value": "dk"}, {"value": "dv"}],
         "outputs": ["all"]},
        {"op": "aten::sum.dim_IntList", "args": [{"value": "all"}, [0, 1, 2]],
         "outputs": ["dw"]}]}}]})";
  return converted_model(parse_json(text, "model.json"),
                         {{"w", sine_values({4}).add(1)}, {"c", sine_values({4})}});
}

struct ConvertedPass {
  double loss = 0;
  at::Tensor gradient;
  testing::GpuEvents traffic;
};

// The second of two passes over 2 of a batch's 3 samples.
ConvertedPass converted_pass(const Model& model, at::Device device) {
  const Stage stage(model, std::vector<int>{0}, {}, device);
  at::Tensor weights = stage.new_flat();
  stage.initialize(weights, 1);
  const Batch part = microbatch_of(model, {sine_values({3, 2, 3, 4}), {}}, 1, 2);
  ConvertedPass pass;
  for (int repeat = 0; repeat < 2; ++repeat) {
    take_gpu_events();
    pass.gradient = stage.new_flat();
    Stash stash;
    LossSums sums;
    stage.forward({.seed = 4, .step = 2, .first_place = 1}, part.inputs(), stage.views(weights),
                  part.target, stash, sums);
    stage.backward(stash, stage.views(weights), {}, stage.views(pass.gradient));
    pass.loss = sums.loss;
    pass.traffic = take_gpu_events();
  }
  return pass;
}

TEST_F(OnADevice, AConvertedModelAgreesAndMovesOnlyItsBatchKeysAndLoss) {
  const ExactFloat32 exact;  // for the masks of attention dropout
  const Model model = converted_attention();
  const ConvertedPass host = converted_pass(model, at::kCPU);
  const ConvertedPass there = converted_pass(model, simulated_gpu(1));
  EXPECT_NEAR(there.loss, host.loss, 1e-11);
  EXPECT_GT(host.gradient.abs().max().item<double>(), 0.01);
  EXPECT_LE(distance_to(there.gradient, host.gradient), 1e-11);
  EXPECT_EQ(there.traffic.to_device, 2 * (2 * 3 * 4) * 8 + (3 * 2 + 1 + 2) * kKeyBytes);
  EXPECT_EQ(there.traffic.to_host, 8);
}

TEST_F(OnADevice, AnOperatorThatTheDeviceLacksIsRejectedByName) {
  const Model model = converted_attention("aten::_add_relu.Tensor");
  const Error error = caught([&] { converted_pass(model, simulated_gpu()); });
  EXPECT_EQ(error.code(), ErrorCode::kUnsupported);
  EXPECT_EQ(error.key(), "train.device");
  EXPECT_THAT(error.message(), HasSubstr("aten::_add_relu does not run on"));
}

TEST_F(OnADevice, AStoreKeepsOneCopyOfAConstantUntilItIsReleased) {
  const ParameterStore store(at::kDouble, simulated_gpu());
  const at::Tensor stored = sine_values({4, 4});
  take_gpu_events();
  const at::Tensor first = store.constant(stored, at::kDouble);
  EXPECT_TRUE(ParameterStore(store).constant(stored, at::kDouble).is_same(first));
  EXPECT_EQ(take_gpu_events().to_device, 16 * 8);
  EXPECT_EQ(distance_to(store.constant(stored.t(), at::kDouble), stored.t()), 0);
  store.release_constants();
  EXPECT_FALSE(store.constant(stored, at::kDouble).is_same(first));
}

}  // namespace
}  // namespace millrace
