// Builtin and converted LSTM layers on Millrace's kernel, against libtorch in float64.
#include <ATen/ops/lstm.h>
#include <gmock/gmock.h>

#include "millrace/model/exec/compiled_graph.h"
#include "millrace/model/kernels/kernel.h"
#include "millrace/model/layers.h"
#include "tests/model/reference.h"

namespace millrace::testing {
namespace {

// No multiples of a vector or a tile.
constexpr int64_t kLstmSteps = 9;
constexpr int64_t kLstmBatch = 7;
constexpr int64_t kLstmInputs = 21;
constexpr int64_t kLstmHidden = 43;

// Small enough not to saturate the gates. Both dtypes get the same values.
Tensors lstm_tensors(const std::vector<std::vector<int64_t>>& shapes, at::ScalarType dtype) {
  Tensors tensors;
  for (const std::vector<int64_t>& shape : shapes) {
    tensors.push_back(random_tensor(shape, at::kFloat, tensors.size()).mul(0.25).to(dtype));
  }
  return tensors;
}

// `run` computes in float32.
void expect_both_kernels_near(const Tensors& expected,
                              const std::function<Tensors(const LayerContext&)>& run) {
  const Tensors own = run({.kernels = CpuKernels::kAuto});
  const Tensors of_libtorch = run({.kernels = CpuKernels::kLibtorch});
  ASSERT_EQ(own.size(), expected.size());
  for (std::size_t i = 0; i < expected.size(); ++i) {
    EXPECT_TRUE(own[i].is_contiguous()) << i;
    EXPECT_LE(difference(own[i].to(at::kDouble), expected[i]), tolerance(at::kFloat)) << i;
    EXPECT_LE(difference(of_libtorch[i].to(at::kDouble), expected[i]), tolerance(at::kFloat)) << i;
  }
  // The rounding shows that the choice has an effect.
  EXPECT_EQ(same_bits(own[0], of_libtorch[0]), kernels::instruction_sets().size() == 1);
}

TEST(CpuLstm, TheBuiltinLayerMatchesLibtorch) {
  const std::vector<std::vector<int64_t>> shapes = {{kLstmBatch, kLstmSteps, kLstmInputs},
                                                    {4 * kLstmHidden, kLstmInputs},
                                                    {4 * kLstmHidden, kLstmHidden},
                                                    {4 * kLstmHidden}};
  const at::Tensor gradient = random_tensor({kLstmBatch, kLstmSteps, kLstmHidden}, at::kFloat, 9);
  const auto reference = [](const Tensors& t) {
    const at::Tensor zeros = t[0].new_zeros({1, kLstmBatch, kLstmHidden});
    return std::get<0>(at::lstm(t[0], {zeros, zeros},
                                {t[1], t[2], t[3], t[3].new_zeros(t[3].sizes())},
                                /*has_biases=*/true, /*num_layers=*/1, /*dropout=*/0,
                                /*train=*/true, /*bidirectional=*/false, /*batch_first=*/true));
  };
  const Differentiated exact =
      by_autograd(reference, lstm_tensors(shapes, at::kDouble), gradient.to(at::kDouble));
  Tensors expected = exact.gradients;
  expected.insert(expected.begin(), exact.value);

  const LayerPtr layer = lstm("l", kLstmInputs, kLstmHidden);
  expect_both_kernels_near(expected, [&](const LayerContext& context) {
    const Tensors t = lstm_tensors(shapes, at::kFloat);
    const Tensors weights(t.begin() + 1, t.end());
    Tensors sums;
    for (const at::Tensor& weight : weights) {
      sums.push_back(weight.new_zeros(weight.sizes()));
    }
    Tensors saved;
    Tensors kept;
    const at::Tensor y = layer->forward(context, t[0], weights, saved);
    const Tensors dx = layer->backward_input(context, saved, weights, gradient, true, kept);
    layer->backward_weight(context, kept, sums);
    return Tensors{y, dx.at(0), sums[0], sums[1], sums[2]};
  });
}

struct ConvertedLstm {
  bool has_biases;
  bool bidirectional;
  bool is_gru = false;  // then the second state and its gradient are not used

  // The input, two states, three gradients and the weights.
  Tensors arguments(at::ScalarType dtype) const {
    const int64_t directions = bidirectional ? 2 : 1;
    const std::vector<int64_t> state = {directions, kLstmBatch, kLstmHidden};
    std::vector<std::vector<int64_t>> shapes(6, state);
    shapes[0] = {kLstmBatch, kLstmSteps, kLstmInputs};
    shapes[3] = {kLstmSteps, kLstmBatch, directions * kLstmHidden};
    for (int64_t direction = 0; direction < directions; ++direction) {
      const int64_t gates = (is_gru ? 3 : 4) * kLstmHidden;
      shapes.push_back({gates, kLstmInputs});
      shapes.push_back({gates, kLstmHidden});
      shapes.insert(shapes.end(), has_biases ? 2U : 0U, std::vector<int64_t>{gates});
    }
    Tensors tensors = lstm_tensors(shapes, dtype);
    tensors[0] = tensors[0].transpose(0, 1);  // as batch_first leaves it
    return tensors;
  }

  // The results of millrace::rnn, then those of millrace::rnn_backward.
  Tensors run(Tensors values, const LayerContext& context) const {
    LayerGraphs graphs = new_layer_graphs(0, 0);
    const GraphValues v = graphs.new_values(values.size());
    values.insert(values.begin(), v.front().index, at::Tensor());
    const GraphBuilder op(graphs, graphs.forward);
    const std::ptrdiff_t states = is_gru ? 1 : 2;
    GraphList given = {is_gru ? "gru" : "lstm",
                       v[0],
                       GraphList(v.begin() + 1, v.begin() + 1 + states),
                       GraphList(v.begin() + 6, v.end()),
                       has_biases,
                       bidirectional};
    GraphValues outputs = op.call("millrace::rnn", given, 1 + states);
    given.emplace_back(GraphList(v.begin() + 3, v.begin() + 4 + states));
    const GraphValues gradients = op.call("millrace::rnn_backward", given, v.size() - 5 + states);
    outputs.insert(outputs.end(), gradients.begin(), gradients.end());
    graphs.forward.outputs = outputs;
    values.resize(graphs.num_values);
    return CompiledGraph(graphs.forward).run(values, {}, context);
  }
};

TEST(CpuLstm, AConvertedLayerMatchesLibtorch) {
  for (int variant = 0; variant < 8; ++variant) {
    SCOPED_TRACE(variant);
    const ConvertedLstm layer{
        .has_biases = variant % 2 == 1, .bidirectional = variant % 4 >= 2, .is_gru = variant >= 4};
    expect_both_kernels_near(layer.run(layer.arguments(at::kDouble), {}),
                             [&layer](const LayerContext& context) {
                               return layer.run(layer.arguments(at::kFloat), context);
                             });
  }
}

TEST(CpuLstm, AGradientOfTheWrongShapeIsAnError) {
  const ConvertedLstm layer{.has_biases = true, .bidirectional = false};
  Tensors arguments = layer.arguments(at::kFloat);
  arguments[5] = arguments[5].narrow(1, 0, 2);
  EXPECT_THAT(message_of([&] { layer.run(arguments, {}); }),
              ::testing::HasSubstr("millrace::rnn_backward failed"));
}

}  // namespace
}  // namespace millrace::testing
