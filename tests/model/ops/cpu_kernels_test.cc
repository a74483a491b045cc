// The operators that Millrace's kernels replace, against libtorch's in float64.
#include <gmock/gmock.h>

#include "millrace/model/exec/compiled_graph.h"
#include "millrace/model/kernels/kernel.h"
#include "tests/model/reference.h"

namespace millrace::testing {
namespace {

// The first values of a graph are its inputs.
GraphValue operand(std::size_t index) { return {index}; }

struct OperatorCase {
  std::string op;
  Tensors inputs;
  GraphList arguments;
  std::size_t num_outputs = 1;

  Tensors run(at::ScalarType dtype, CpuKernels kernels) const {
    LayerGraphs layer = new_layer_graphs(inputs.size(), 0);
    layer.forward.outputs = GraphBuilder(layer, layer.forward).call(op, arguments, num_outputs);
    Tensors values(layer.num_values);
    for (std::size_t i = 0; i < inputs.size(); ++i) {
      values[i] = inputs[i].to(dtype, /*non_blocking=*/false, /*copy=*/true);
    }
    return CompiledGraph(layer.forward).run(values, {}, {.kernels = kernels});
  }

  void expect_like_float64() const {
    const Tensors expected = run(at::kDouble, CpuKernels::kLibtorch);
    for (const CpuKernels kernels : {CpuKernels::kAuto, CpuKernels::kDirect}) {
      const Tensors found = run(at::kFloat, kernels);
      for (std::size_t i = 0; i < num_outputs; ++i) {
        ASSERT_EQ(found[i].sizes(), expected[i].sizes()) << op;
        EXPECT_LE(found[i].sub(expected[i]).abs().max().item<double>(),
                  2e-5 * expected[i].abs().max().item<double>())
            << op << ", output " << i << ", " << to_string(kernels);
      }
    }
  }
};

at::Tensor floats(const std::vector<int64_t>& shape) {
  static uint64_t seed = 0;
  return random_tensor(shape, at::kFloat, ++seed);
}

TEST(CpuKernels, MatrixProductsTakeTransposesAndFactors) {
  const GraphList two = {operand(0), operand(1)};
  const GraphList three = {operand(0), operand(1), operand(2)};
  const GraphList scaled = {operand(0), operand(1), operand(2), 0.5, 2};
  const at::Tensor left = floats({13, 40});
  const at::Tensor right = floats({21, 40}).t();
  for (const OperatorCase& each : std::vector<OperatorCase>{
           {"aten::mm", {left, right}, two},
           {"aten::mm", {floats({1, 13}).t(), floats({1, 1})}, two},
           {"aten::addmm", {floats({21}), left, right}, three},
           {"aten::addmm", {floats({1}), left, right}, three},
           {"aten::addmm", {floats({13, 21}), left, right}, three},
           {"aten::addmm", {floats({21}), left, right}, scaled},
           {"aten::addmm_", {floats({13, 21}), left, right}, three},
           {"aten::addmm_", {floats({21, 13}).t(), left, right}, three},
           {"aten::bmm", {floats({5, 3, 7}).transpose(0, 1), floats({3, 9, 7}).mT()}, two}}) {
    each.expect_like_float64();
  }
}

OperatorCase convolution_case(const at::Tensor& input, const at::Tensor& weight, int stride,
                              int groups) {
  return {"aten::convolution",
          {input, weight, floats({weight.size(0)})},
          {operand(0), operand(1), operand(2), GraphList{stride, 1}, GraphList{1, 2},
           GraphList{1, 1}, false, GraphList{0, 0}, groups}};
}

TEST(CpuKernels, ConvolutionsTakeStridesGroupsAndChannelsLast) {
  const at::Tensor input = floats({4, 32, 9, 10});
  for (const OperatorCase& forward :
       {convolution_case(input, floats({40, 32, 3, 3}), 1, 1),
        convolution_case(input.contiguous(at::MemoryFormat::ChannelsLast), floats({8, 32, 2, 4}), 2,
                         1),
        convolution_case(input, floats({40, 16, 3, 3}), 1, 2)}) {
    forward.expect_like_float64();
    const at::Tensor output = forward.run(at::kFloat, CpuKernels::kAuto)[0];
    GraphList arguments = {operand(2), operand(0), operand(1), GraphList{output.size(1)}};
    arguments.insert(arguments.end(), forward.arguments.begin() + 3, forward.arguments.end());
    arguments.emplace_back(GraphList{true, true, true});
    OperatorCase{"aten::convolution_backward",
                 {forward.inputs[0], forward.inputs[1], floats(output.sizes().vec())},
                 arguments,
                 3}
        .expect_like_float64();
  }
}

TEST(CpuKernels, LibtorchGetsANarrowStridedPointwiseConvolutionChannelsFirst) {
  const OperatorCase backward{
      "aten::convolution_backward",
      {floats({32, 8, 16, 16}), floats({32, 4, 32, 32}).contiguous(at::MemoryFormat::ChannelsLast),
       floats({8, 4, 1, 1})},
      {operand(0), operand(1), operand(2), GraphList{8}, GraphList{2, 2}, GraphList{0, 0},
       GraphList{1, 1}, false, GraphList{0, 0}, 1, GraphList{true, true, true}},
      3};
  const Tensors found = backward.run(at::kFloat, CpuKernels::kLibtorch);
  const Tensors expected = backward.run(at::kDouble, CpuKernels::kLibtorch);
  EXPECT_TRUE(found[0].is_contiguous());
  EXPECT_LE(found[1].sub(expected[1]).abs().max().item<double>(),
            2e-5 * expected[1].abs().max().item<double>());
}

TEST(CpuKernels, EachChoiceRunsAnotherConvolution) {
  const OperatorCase call = convolution_case(floats({4, 32, 10, 10}), floats({40, 32, 3, 3}), 1, 1);
  const at::Tensor direct = call.run(at::kFloat, CpuKernels::kDirect)[0];
  const bool has_own = kernels::instruction_sets().size() > 1;
  EXPECT_NE(same_bits(direct, call.run(at::kFloat, CpuKernels::kAuto)[0]), has_own);
  EXPECT_NE(same_bits(direct, call.run(at::kFloat, CpuKernels::kLibtorch)[0]), has_own);
}

TEST(CpuKernels, AttentionTakesBroadcastMasksAndAScale) {
  for (const at::Tensor& mask : {floats({30, 27}), floats({2, 1, 1, 27})}) {
    const Tensors inputs = {floats({2, 30, 4, 12}).transpose(1, 2), floats({2, 4, 27, 12}),
                            floats({2, 4, 27, 12}), mask};
    const OperatorCase forward{"aten::_scaled_dot_product_flash_attention_for_cpu",
                               inputs,
                               {operand(0), operand(1), operand(2), 0.0, false, operand(3), 0.4},
                               2};
    forward.expect_like_float64();
    OperatorCase backward{forward.op + "_backward",
                          inputs,
                          {operand(6), operand(0), operand(1), operand(2), operand(4), operand(5),
                           0.0, false, operand(3), 0.4},
                          3};
    for (const at::Tensor& result : forward.run(at::kDouble, CpuKernels::kLibtorch)) {
      backward.inputs.push_back(result);
    }
    backward.inputs.push_back(floats({2, 4, 30, 12}));
    backward.expect_like_float64();
  }
}

TEST(CpuKernels, AttentionKeepsPositionsBeforeSamples) {
  const auto heads = [] { return floats({30, 2, 4, 12}).permute({1, 2, 0, 3}); };
  const OperatorCase forward{"aten::_scaled_dot_product_flash_attention_for_cpu",
                             {heads(), heads(), heads()},
                             {operand(0), operand(1), operand(2)},
                             2};
  OperatorCase backward{
      forward.op + "_backward",
      forward.inputs,
      {operand(5), operand(0), operand(1), operand(2), operand(3), operand(4), 0.0, false},
      3};
  for (const at::Tensor& result : forward.run(at::kDouble, CpuKernels::kLibtorch)) {
    backward.inputs.push_back(result);
  }
  backward.inputs.push_back(heads());
  for (const OperatorCase& each : {forward, backward}) {
    each.expect_like_float64();
    EXPECT_EQ(each.run(at::kFloat, CpuKernels::kAuto)[0].strides().vec(), heads().strides().vec());
  }
}

TEST(CpuKernels, WrongShapesAreRejected) {
  for (const OperatorCase& wrong :
       {OperatorCase{"aten::mm", {floats({3, 4}), floats({5, 3})}, {operand(0), operand(1)}},
        convolution_case(floats({1, 3, 5, 5}), floats({2, 4, 3, 3}), 1, 1),
        convolution_case(floats({1, 3, 5, 5}), floats({2, 3, 9, 3}), 1, 1),
        convolution_case(floats({1, 3, 5, 5}), floats({2, 3, 3, 3}), 0, 1)}) {
    EXPECT_THROW(wrong.run(at::kFloat, CpuKernels::kAuto), Error) << wrong.op;
  }
}

}  // namespace
}  // namespace millrace::testing
