// Fused pointwise chains and cross-entropy, against the same graphs on libtorch's operators.
#include <ATen/ops/arange.h>
#include <ATen/ops/scalar_tensor.h>
#include <ATen/ops/tensor.h>
#include <ATen/record_function.h>
#include <gmock/gmock.h>

#include <cmath>
#include <functional>
#include <memory>
#include <string>
#include <utility>
#include <vector>

#include "millrace/model/exec/compiled_graph.h"
#include "millrace/model/exec/graph_layer.h"
#include "tests/model/reference.h"

namespace millrace::testing {
namespace {

using ::testing::HasSubstr;
using ::testing::Not;

LayerContext context_with(CpuKernels choice) {
  return {.seed = 5, .step = 2, .first_place = 3, .kernels = choice};
}

// A graph of two inputs.
using ChainBody = std::function<GraphValues(const GraphBuilder& op, GraphValue x, GraphValue y)>;

Tensors run_body(const ChainBody& body, at::Tensor x, at::Tensor y, CpuKernels choice) {
  LayerGraphs graphs = new_layer_graphs(2, 0);
  graphs.forward.outputs =
      body(GraphBuilder(graphs, graphs.forward), graphs.inputs[0], graphs.inputs[1]);
  Tensors values(graphs.num_values);
  values[graphs.inputs[0].index] = std::move(x);
  values[graphs.inputs[1].index] = std::move(y);
  return CompiledGraph(graphs.forward).run(values, {}, context_with(choice));
}

GraphValues exact_chain(const GraphBuilder& op, GraphValue x, GraphValue y) {
  const GraphValue product = op("aten::mul.Tensor", {x, y});
  const GraphValue sum =
      op("aten::add.Tensor", {product, op("aten::pow.Tensor_Scalar", {product, 3})});
  const GraphValue small = op("aten::lt.Scalar", {sum, 0.3});
  const GraphValue mask = op("aten::_to_copy", {small, static_cast<int>(at::kFloat)});
  const GraphValue scaled = op("aten::mul.Tensor", {op("aten::div.Scalar", {mask, 0.9}), sum});
  const GraphValue active = op("aten::relu", {op("aten::rsub.Scalar", {scaled, -0.1})});
  const GraphValue passed = op("aten::threshold_backward", {product, active, 0});
  const GraphValue chosen = op("aten::where.self", {op("aten::ge.Scalar", {passed, 0}), x, sum});
  const GraphValue filled = op("aten::masked_fill.Scalar", {op("aten::neg", {chosen}), small, 2});
  return {product, small, op("aten::sub.Tensor", {filled, y}), op("aten::add.Tensor", {x, y, 2})};
}

GraphValues approximations(const GraphBuilder& op, GraphValue x, GraphValue y) {
  return {op("aten::tanh", {x}),         op("aten::tanh_backward", {y, x}),
          op("aten::sigmoid", {x}),      op("aten::sigmoid_backward", {y, x}),
          op("aten::silu", {x}),         op("aten::silu_backward", {y, x}),
          op("aten::gelu", {x}),         op("aten::gelu_backward", {y, x}),
          op("aten::gelu", {x, "tanh"}), op("aten::gelu_backward", {y, x, "tanh"})};
}

// Contiguous, permuted alike and differently, broadcast, sliced, expanded, and without dimensions.
std::vector<std::pair<at::Tensor, at::Tensor>> operand_pairs(at::ScalarType dtype) {
  const at::Tensor x = random_tensor({3, 19, 19}, dtype, 1);
  const at::Tensor y = random_tensor({3, 19, 19}, dtype, 2);
  const at::Tensor column = random_tensor({19, 1}, dtype, 3);
  const at::Tensor number = at::scalar_tensor(0.7, dtype);
  return {{x, y},
          {x.permute({2, 0, 1}), y.permute({2, 0, 1})},
          {x, y.transpose(1, 2)},
          {x, column},
          {column, y},
          {x.narrow(2, 3, 8), y.narrow(2, 0, 8)},
          {x, column.expand({3, 19, 19})},
          {x, number},
          {number, number}};
}

void expect_results_of_libtorch(const ChainBody& body, const at::Tensor& x, const at::Tensor& y) {
  const Tensors expected = run_body(body, x, y, CpuKernels::kLibtorch);
  const Tensors found = run_body(body, x, y, CpuKernels::kAuto);
  for (std::size_t i = 0; i < expected.size(); ++i) {
    SCOPED_TRACE(c10::str(x.dtype(), y.dtype(), x.strides(), y.strides(), " output ", i));
    EXPECT_EQ(found[i].scalar_type(), expected[i].scalar_type());
    EXPECT_EQ(found[i].strides().vec(), expected[i].strides().vec());
    EXPECT_TRUE(found[i].allclose(expected[i], 0, 0, /*equal_nan=*/true));
  }
}

TEST(PointwiseFusion, ExactOperationsGiveTheBitsAndStridesOfLibtorch) {
  for (const at::ScalarType dtype : {at::kFloat, at::kDouble, at::kBFloat16, at::kHalf}) {
    for (const auto& [x, y] : operand_pairs(dtype)) {
      expect_results_of_libtorch(&exact_chain, x, y);
    }
  }
}

// libtorch rounds some constants to the tensor's dtype, and others not.
GraphValues constants_and_casts(const GraphBuilder& op, GraphValue x, GraphValue y) {
  const GraphValue sum = op("aten::add.Tensor", {x, y});
  GraphValues results = {sum};
  for (const char* name :
       {"aten::add.Tensor", "aten::sub.Scalar", "aten::rsub.Scalar", "aten::mul.Tensor",
        "aten::div.Tensor", "aten::lt.Scalar", "aten::ge.Scalar", "aten::eq.Scalar"}) {
    results.push_back(op(name, {x, 0.3}));
  }
  for (const char* name : {"aten::mul.Tensor", "aten::div.Tensor", "aten::sub.Tensor"}) {
    results.push_back(op(name, {0.3, x}));
  }
  results.push_back(op("aten::threshold_backward", {y, x, 0.3}));
  results.push_back(op("aten::bitwise_not", {op("aten::gt.Tensor", {x, y})}));
  results.push_back(op("aten::where.self", {results.back(), x, y}));
  for (const at::ScalarType dtype : {at::kBFloat16, at::kHalf, at::kFloat}) {
    results.push_back(op("aten::_to_copy", {sum, static_cast<int>(dtype)}));
  }
  return results;
}

TEST(PointwiseFusion, EveryNumberOf16BitsGivesTheResultsOfLibtorch) {
  const at::Tensor bits = at::arange(-32768, 32768, at::kShort);
  for (const at::ScalarType dtype : {at::kBFloat16, at::kHalf}) {
    for (const at::ScalarType other : {at::kBFloat16, at::kHalf, at::kFloat}) {
      const at::Tensor x = bits.view(dtype);
      const at::Tensor factors = random_tensor({65536}, at::kFloat, 1);
      expect_results_of_libtorch(&constants_and_casts, x, x.mul(factors).to(other));
      expect_results_of_libtorch(&constants_and_casts, x, at::scalar_tensor(0.7, other));
    }
  }
}

// Returns the masked rows, their maxima, and the sums of their exponentials.
GraphValues masked_rows(const GraphBuilder& op, GraphValue x, GraphValue first_hidden) {
  const GraphValue columns = op("aten::arange", {1300});
  const GraphValue hidden = op("aten::ge.Tensor", {columns, first_hidden});
  const GraphValue masked = op("aten::masked_fill.Scalar", {x, hidden, -double{INFINITY}});
  return {masked, op("aten::amax", {masked, GraphList{-1}, true}),
          op("aten::sum.dim_IntList", {op("aten::exp", {masked}), GraphList{-1}})};
}

TEST(PointwiseFusion, ReducesWideRows) {
  const at::Tensor first_hidden =
      at::tensor(std::vector<int64_t>{0, 1, 513, 1299, 9000, 9000}).view({6, 1});
  for (const at::ScalarType dtype : {at::kFloat, at::kBFloat16}) {
    const at::Tensor x = random_tensor({6, 1300}, dtype, 1).clone();
    x[5][700].fill_(NAN);
    const Tensors expected = run_body(&masked_rows, x, first_hidden, CpuKernels::kLibtorch);
    const Tensors found = run_body(&masked_rows, x, first_hidden, CpuKernels::kAuto);
    for (std::size_t i = 0; i < expected.size(); ++i) {
      const double bound = i < 2 ? 0 : dtype == at::kFloat ? 1e-6 : 0x1p-7;
      EXPECT_EQ(found[i].sizes().vec(), expected[i].sizes().vec());
      EXPECT_TRUE(found[i].allclose(expected[i], bound, 0, /*equal_nan=*/true)) << dtype << i;
    }
  }
}

TEST(PointwiseFusion, ComparesLargeIntegersExactly) {
  const ChainBody body = [](const GraphBuilder& op, GraphValue x, GraphValue y) {
    return GraphValues{op("aten::bitwise_not", {op("aten::eq.Tensor", {x, y})})};
  };
  for (const int64_t first : {0, (1 << 24) - 300, 1 << 30}) {
    const at::Tensor row = at::arange(first, first + 600, at::kLong);
    expect_results_of_libtorch(body, row, row.view({600, 1}));
  }
}

TEST(PointwiseFusion, ApproximationsAreCloseAndDoNotDependOnStrides) {
  for (const auto& [x, y] : operand_pairs(at::kFloat)) {
    const Tensors expected =
        run_body(&approximations, x.to(at::kDouble), y.to(at::kDouble), CpuKernels::kLibtorch);
    const Tensors found = run_body(&approximations, x, y, CpuKernels::kAuto);
    const Tensors of_copies =
        run_body(&approximations, x.contiguous(), y.contiguous(), CpuKernels::kAuto);
    for (std::size_t i = 0; i < expected.size(); ++i) {
      SCOPED_TRACE(c10::str(x.strides(), y.strides(), " output ", i));
      EXPECT_LE(difference(found[i].to(at::kDouble), expected[i]), tolerance(at::kFloat));
      EXPECT_TRUE(found[i].equal(of_copies[i]));
    }
  }
}

// The names of the libtorch operators that both graphs call.
std::string dispatched_operators(CpuKernels choice) {
  static std::string names;
  const at::Tensor x = random_tensor({40}, at::kFloat, 1);
  const auto record = [](const at::RecordFunction& call) -> std::unique_ptr<at::ObserverContext> {
    names += call.name();
    return nullptr;
  };
  const at::CallbackHandle handle = at::addThreadLocalCallback(at::RecordFunctionCallback(record));
  run_body(&exact_chain, x, x, choice);
  run_body(&approximations, x, x, choice);
  at::removeCallback(handle);
  return std::exchange(names, "");
}

TEST(PointwiseFusion, CallsLibtorchOnlyIfAskedTo) {
  for (const char* op : {"aten::mul", "aten::relu", "aten::where", "aten::gelu"}) {
    EXPECT_THAT(dispatched_operators(CpuKernels::kLibtorch), HasSubstr(op));
    EXPECT_THAT(dispatched_operators(CpuKernels::kAuto), Not(HasSubstr(op)));
  }
}

TEST(PointwiseFusion, OverwritesAnOperandOnlyAfterItsLastUse) {
  const ChainBody body = [](const GraphBuilder& op, GraphValue x, GraphValue y) {
    const GraphValue sum = op("aten::add.Tensor", {x, y});
    return GraphValues{sum, op("aten::mul.Tensor", {sum, x})};
  };
  const at::Tensor y = random_tensor({1000}, at::kFloat, 2);
  at::Tensor x = random_tensor({1000}, at::kFloat, 1).clone();
  const Tensors expected = run_body(body, x, y, CpuKernels::kLibtorch);
  const void* memory = x.data_ptr();
  const Tensors found = run_body(body, std::move(x), y, CpuKernels::kAuto);
  EXPECT_EQ(found[1].data_ptr(), memory);
  EXPECT_TRUE(same_bits(found[0], expected[0]));
  EXPECT_TRUE(same_bits(found[1], expected[1]));
  EXPECT_TRUE(same_bits(y, random_tensor({1000}, at::kFloat, 2)));
}

TEST(PointwiseFusion, LeavesWrongShapesToTheOperator) {
  const ChainBody body = [](const GraphBuilder& op, GraphValue x, GraphValue y) {
    return GraphValues{op("aten::mul.Tensor", {op("aten::tanh", {x}), y})};
  };
  EXPECT_THAT(message_of([&] {
                run_body(body, random_tensor({3}, at::kFloat, 1), random_tensor({4}, at::kFloat, 2),
                         CpuKernels::kAuto);
              }),
              HasSubstr("aten::mul failed"));
}

constexpr int64_t kHeadRows = 6;
constexpr int64_t kHeadClasses = 203;
constexpr int64_t kIgnoredLabel = -100;

// cross_entropy(dropout(h * (1 + tanh(h^3))), labels) with h = x w, as the converter writes it.
LayerGraphs head_graphs(at::ScalarType dtype, int64_t reduction) {
  LayerGraphs graphs = new_layer_graphs(3, 1);
  const GraphValue x = graphs.inputs[0];
  const GraphValue labels = graphs.inputs[1];
  graphs.is_converted = true;
  graphs.symbols = graphs.inputs[2];
  graphs.key = graphs.new_value();
  const GraphBuilder f(graphs, graphs.forward);
  const GraphValue h = f("aten::mm", {x, graphs.weights[0]});
  const GraphValue bent = f("aten::tanh", {f("aten::pow.Tensor_Scalar", {h, 3})});
  const GraphValue gate = f("aten::add.Tensor", {bent, 1.0});
  const GraphValue active = f("aten::mul.Tensor", {h, gate});
  const GraphValue draws =
      f("millrace::uniform", {GraphList{kHeadRows, kHeadClasses}, 0, 7, graphs.key});
  const GraphValue stays = f("aten::lt.Scalar", {draws, 0.8});
  const GraphValue mask =
      f("aten::div.Scalar", {f("aten::_to_copy", {stays, static_cast<int>(dtype)}), 0.8});
  const GraphValue log_p =
      f("aten::_log_softmax", {f("aten::mul.Tensor", {active, mask}), 1, false});
  const GraphValues loss = f.call("aten::nll_loss_forward",
                                  {log_p, labels, GraphArgument(), reduction, kIgnoredLabel}, 2);
  graphs.forward.outputs = {loss[0]};

  const GraphBuilder b(graphs, graphs.input_gradient);
  GraphValue d = b("aten::nll_loss_backward", {graphs.gradients[0], log_p, labels, GraphArgument(),
                                               reduction, kIgnoredLabel, loss[1]});
  d = b("aten::_log_softmax_backward_data", {d, log_p, 1, static_cast<int>(dtype)});
  d = b("aten::mul.Tensor", {d, mask});
  const GraphValue of_cube = b("aten::tanh_backward", {b("aten::mul.Tensor", {d, h}), bent});
  const GraphValue slope = b("aten::mul.Scalar", {b("aten::pow.Tensor_Scalar", {h, 2}), 3});
  const GraphValue through_gate = b("aten::mul.Tensor", {of_cube, slope});
  d = b("aten::add.Tensor", {b("aten::mul.Tensor", {d, gate}), through_gate});
  graphs.input_gradient.outputs = {b("aten::mm", {d, b("aten::t", {graphs.weights[0]})}),
                                   GraphValue(), GraphValue()};
  const GraphBuilder w(graphs, graphs.weight_gradient);
  graphs.weight_gradient.outputs = {w("aten::mm", {w("aten::t", {x}), d})};
  return graphs;
}

enum class HeadBackward { kSplit, kWeightsOnly, kInterleaved };

struct HeadResults {
  at::Tensor loss;
  at::Tensor input_gradient;
  at::Tensor weight_gradient;
  int saved_activations = 0;  // of the logits' size
};

HeadResults run_head(at::ScalarType dtype, int64_t reduction, CpuKernels choice,
                     HeadBackward backward = HeadBackward::kSplit, int64_t last_label = 202) {
  LayerDefinition definition{.name = "head", .kind = "converted", .num_inputs = 3};
  definition.parameters.push_back({"weight", {4, kHeadClasses}});
  definition.graphs = [=](std::size_t) { return head_graphs(dtype, reduction); };
  const GraphLayer layer(std::move(definition));
  const std::vector<int64_t> labels = {0, kIgnoredLabel, 17, 17, 100, last_label};
  const Tensors inputs = {random_tensor({kHeadRows, 4}, dtype, 1), at::tensor(labels, at::kLong),
                          at::tensor(std::vector<int64_t>{kHeadRows}, at::kLong)};
  const Tensors weights = {random_tensor({4, kHeadClasses}, dtype, 2).mul(0.25)};
  const LayerContext context = context_with(choice);

  HeadResults results;
  Tensors saved;
  results.loss = layer.forward_all(context, inputs, weights, saved).front();
  for (const at::Tensor& tensor : saved) {
    results.saved_activations += tensor.numel() == kHeadRows * kHeadClasses ? 1 : 0;
  }
  const Tensors gradients = {results.loss.new_full(results.loss.sizes(), 1.5)};
  const Tensors sums = {weights[0].new_zeros(weights[0].sizes())};
  Tensors back;
  if (backward == HeadBackward::kInterleaved) {
    back = layer.backward_interleaved(context, saved, weights, gradients, sums, [](std::size_t) {});
  } else {
    Tensors kept;
    back = layer.backward_input_all(context, saved, weights, gradients,
                                    backward == HeadBackward::kSplit, kept);
    layer.backward_weight(context, kept, sums);
  }
  results.input_gradient = back.empty() ? at::Tensor() : back.front();
  results.weight_gradient = sums[0];
  return results;
}

TEST(FusedLayer, AgreesWithLibtorch) {
  for (const at::ScalarType dtype : {at::kFloat, at::kDouble}) {
    for (const int64_t reduction : {0, 1, 2}) {
      SCOPED_TRACE(c10::str(dtype, ", reduction ", reduction));
      const HeadResults expected = run_head(dtype, reduction, CpuKernels::kLibtorch);
      const HeadResults found = run_head(dtype, reduction, CpuKernels::kAuto);
      const double bound = dtype == at::kDouble ? 0 : tolerance(dtype);
      EXPECT_LE(difference(found.loss, expected.loss), bound);
      EXPECT_LE(difference(found.input_gradient, expected.input_gradient), bound);
      EXPECT_LE(difference(found.weight_gradient, expected.weight_gradient), bound);
    }
  }
}

TEST(FusedLayer, SavesNoMaskAndNoIntermediates) {
  EXPECT_EQ(run_head(at::kFloat, 2, CpuKernels::kLibtorch).saved_activations, 5);
  EXPECT_EQ(run_head(at::kFloat, 2, CpuKernels::kAuto).saved_activations, 2) << "h and the logits";
}

TEST(FusedLayer, EveryBackwardPassGivesEqualBits) {
  const HeadResults split = run_head(at::kFloat, 2, CpuKernels::kAuto);
  const HeadResults interleaved =
      run_head(at::kFloat, 2, CpuKernels::kAuto, HeadBackward::kInterleaved);
  const HeadResults alone = run_head(at::kFloat, 2, CpuKernels::kAuto, HeadBackward::kWeightsOnly);
  EXPECT_TRUE(same_bits(interleaved.input_gradient, split.input_gradient));
  EXPECT_TRUE(same_bits(interleaved.weight_gradient, split.weight_gradient));
  EXPECT_TRUE(same_bits(alone.weight_gradient, split.weight_gradient));
}

TEST(FusedLayer, RejectsALabelBeyondTheClasses) {
  for (const int64_t label : {int64_t{-1}, kHeadClasses}) {
    EXPECT_THAT(message_of([&] {
                  run_head(at::kFloat, 2, CpuKernels::kAuto, HeadBackward::kSplit, label);
                }),
                HasSubstr("millrace::cross_entropy failed: Target " + std::to_string(label) +
                          " is out of bounds"));
  }
}

}  // namespace
}  // namespace millrace::testing
