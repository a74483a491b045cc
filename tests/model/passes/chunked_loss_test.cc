// A vocabulary projection and its loss in chunks, against libtorch's operators in float64.
#include <ATen/ops/arange.h>
#include <ATen/ops/tensor.h>
#include <gmock/gmock.h>

#include <algorithm>
#include <string>
#include <utility>
#include <vector>

#include "millrace/model/exec/graph_layer.h"
#include "tests/model/reference.h"

namespace millrace::testing {
namespace {

constexpr int64_t kProjectedWidth = 5;
constexpr int64_t kVocabulary = 14003;
constexpr int64_t kManyTokens = 601;  // three unequal chunks
constexpr int64_t kNoTarget = -100;

struct ProjectionCase {
  bool classes_first = true;  // the weight is [classes, width]
  bool frozen = false;
  bool returns_logits = false;
  bool interleaved = false;
  int64_t rows = kManyTokens;
  int64_t target_stride = 23;  // 0: every target is ignored
};

at::Tensor projection_weight(const ProjectionCase& given, at::ScalarType dtype) {
  const at::Tensor weight = random_tensor({kVocabulary, kProjectedWidth}, dtype, 2).mul(0.5);
  return given.classes_first ? weight : weight.t().contiguous();
}

// The mean cross-entropy of x w + bias, as the converter writes it. The bias is weight 0.
LayerGraphs projection_graphs(const ProjectionCase& given, at::ScalarType dtype) {
  LayerGraphs graphs = new_layer_graphs(3, given.frozen ? 1 : 2);
  const GraphValue x = graphs.inputs[0];
  const GraphValue labels = graphs.inputs[1];
  graphs.is_converted = true;
  graphs.symbols = graphs.inputs[2];
  const GraphValue weight = given.frozen ? graphs.new_value() : graphs.weights[1];
  if (given.frozen) {
    graphs.constants[weight] = {projection_weight(given, dtype), dtype};
  }
  const SizeExpression rows(Value::of("B"), std::vector<std::string>{"B"});
  const GraphList matrix = {rows, kVocabulary};
  const GraphList sequences = {rows, 1, kVocabulary};

  const GraphBuilder f(graphs, graphs.forward);
  const GraphValue logits = f(
      "aten::addmm", {graphs.weights[0], x, given.classes_first ? f("aten::t", {weight}) : weight});
  const GraphValue flat = f("aten::reshape", {f("aten::reshape", {logits, sequences}), matrix});
  const GraphValue log_p = f("aten::_log_softmax", {flat, 1, false});
  const GraphValues loss =
      f.call("aten::nll_loss_forward", {log_p, labels, GraphArgument(), 2, kNoTarget}, 2);
  graphs.forward.outputs = {f("aten::div.Tensor", {loss[0], loss[1]})};
  if (given.returns_logits) {
    graphs.forward.outputs.push_back(logits);
  }

  const GraphBuilder b(graphs, graphs.input_gradient);
  GraphValue d = b("aten::div.Tensor", {graphs.gradients[0], loss[1]});
  d = b("aten::nll_loss_backward", {d, log_p, labels, GraphArgument(), 2, kNoTarget, loss[1]});
  d = b("aten::_log_softmax_backward_data", {d, log_p, 1, static_cast<int>(dtype)});
  d = b("aten::reshape", {b("aten::reshape", {d, sequences}), matrix});
  graphs.input_gradient.outputs = {
      b("aten::mm", {d, given.classes_first ? weight : b("aten::t", {weight})}), GraphValue(),
      GraphValue()};

  const GraphBuilder w(graphs, graphs.weight_gradient);
  const GraphValue columns = w("aten::sum.dim_IntList", {d, GraphList{0}, true});
  graphs.weight_gradient.outputs = {w("aten::reshape", {columns, GraphList{kVocabulary}})};
  if (!given.frozen) {
    const GraphValue left = w("aten::t", {given.classes_first ? d : x});
    const GraphValue product = w("aten::mm", {left, given.classes_first ? x : d});
    graphs.weight_gradient.outputs.push_back(w("aten::t", {w("aten::t", {product})}));
  }
  return graphs;
}

struct ProjectionResults {
  at::Tensor loss;
  Tensors gradients;  // of the input; then the sums, which start as 1e-3
  bool saved_logits = false;
};

ProjectionResults run_projection(const ProjectionCase& given, at::ScalarType dtype,
                                 const LayerContext& context) {
  Tensors weights = {random_tensor({kVocabulary}, dtype, 3)};
  if (!given.frozen) {
    weights.push_back(projection_weight(given, dtype));
  }
  LayerDefinition definition{.name = "head", .kind = "converted", .num_inputs = 3};
  Tensors sums;
  for (const at::Tensor& weight : weights) {
    definition.parameters.push_back({"p" + std::to_string(sums.size()), weight.sizes().vec()});
    sums.push_back(weight.new_full(weight.sizes(), 1e-3));
  }
  definition.graphs = [=](std::size_t) { return projection_graphs(given, dtype); };
  const GraphLayer layer(std::move(definition));
  const at::Tensor places = at::arange(given.rows, at::kLong).mul(given.target_stride);
  const Tensors inputs = {random_tensor({given.rows, kProjectedWidth}, dtype, 1),
                          places.masked_fill(places.remainder(7).eq(0), kNoTarget),
                          at::tensor(std::vector<int64_t>{given.rows}, at::kLong)};

  ProjectionResults results;
  Tensors saved;
  results.loss = layer.forward_all(context, inputs, weights, saved).front();
  results.saved_logits = std::ranges::any_of(saved, [&given](const at::Tensor& tensor) {
    return tensor.numel() == given.rows * kVocabulary;
  });
  const Tensors scale = {results.loss.new_full(results.loss.sizes(), 48.5)};
  if (given.interleaved) {
    results.gradients = {
        layer.backward_interleaved(context, saved, weights, scale, sums, [](std::size_t) {})[0]};
  } else {
    Tensors kept;
    results.gradients = {layer.backward_input_all(context, saved, weights, scale, true, kept)[0]};
    layer.backward_weight(context, kept, sums);
  }
  results.gradients.insert(results.gradients.end(), sums.begin(), sums.end());
  return results;
}

ProjectionResults run_with_backward_next(const ProjectionCase& given,
                                         at::ScalarType dtype = at::kFloat) {
  return run_projection(given, dtype, {.backward_follows = true});
}

TEST(LossInChunks, AgreesWithLibtorchAndSavesNoLogits) {
  for (const ProjectionCase& given :
       {ProjectionCase{}, ProjectionCase{.classes_first = false}, ProjectionCase{.frozen = true}}) {
    SCOPED_TRACE(c10::str("classes first ", given.classes_first, ", frozen ", given.frozen));
    const ProjectionResults expected =
        run_projection(given, at::kDouble, {.kernels = CpuKernels::kLibtorch});
    const ProjectionResults found = run_with_backward_next(given);
    EXPECT_TRUE(expected.saved_logits);
    EXPECT_FALSE(found.saved_logits);
    EXPECT_LE(difference(found.loss.to(at::kDouble), expected.loss), tolerance(at::kFloat));
    for (std::size_t i = 0; i < expected.gradients.size(); ++i) {
      EXPECT_LE(difference(found.gradients[i].to(at::kDouble), expected.gradients[i]),
                tolerance(at::kFloat))
          << i;
    }
  }
}

TEST(LossInChunks, AnInterleavedBackwardGivesEqualBits) {
  const ProjectionResults expected = run_with_backward_next({});
  const ProjectionResults found = run_with_backward_next({.interleaved = true});
  for (std::size_t i = 0; i < expected.gradients.size(); ++i) {
    EXPECT_TRUE(same_bits(found.gradients[i], expected.gradients[i])) << i;
  }
}

TEST(LossInChunks, GradientsAreZeroWithoutAnyTarget) {
  const Tensors gradients = run_with_backward_next({.target_stride = 0}).gradients;
  EXPECT_TRUE(gradients[0].eq(0).all().item<bool>());
  EXPECT_TRUE(gradients[1].eq(1e-3).all().item<bool>());
  EXPECT_TRUE(gradients[2].eq(1e-3).all().item<bool>());
}

TEST(LossInChunks, RejectsATargetBeyondTheClasses) {
  EXPECT_THAT(message_of([] { run_with_backward_next({.target_stride = 24}); }),
              ::testing::HasSubstr("linear_cross_entropy failed: Target 14016 is out of bounds"));
}

TEST(LossInChunks, IsUsedOnlyWhereItIsValidAndSavesMemory) {
  EXPECT_TRUE(run_projection({}, at::kFloat, {}).saved_logits);
  EXPECT_TRUE(run_with_backward_next({}, at::kDouble).saved_logits);
  EXPECT_TRUE(run_with_backward_next({.returns_logits = true}).saved_logits);
  EXPECT_TRUE(run_with_backward_next({.rows = 100}).saved_logits);
}

}  // namespace
}  // namespace millrace::testing
