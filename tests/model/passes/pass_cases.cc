#include "tests/model/passes/pass_cases.h"

#include <ATen/ops/arange.h>
#include <ATen/ops/ones.h>

#include <utility>

#include "tests/model/reference.h"

namespace millrace::testing {
namespace {

// Builds a case with one output, as the converter would write it.
class CaseBuilder {
 public:
  explicit CaseBuilder(std::string name, at::ScalarType dtype = at::kFloat)
      : made{std::move(name)}, dtype_(dtype) {}

  GraphValue given(at::Tensor tensor) {
    made.inputs.push_back(std::move(tensor));
    return graphs.inputs.emplace_back(graphs.new_value());
  }
  GraphValue input(const std::vector<int64_t>& shape) { return given(random(shape)); }
  GraphValue weight(const std::vector<int64_t>& shape) {
    made.weights.push_back(random(shape).mul(0.5));
    graphs.sums.push_back(graphs.new_value());
    return graphs.weights.emplace_back(graphs.new_value());
  }
  GraphValue buffer(const std::vector<int64_t>& shape) {
    made.buffers.push_back(random(shape).abs());
    return graphs.buffers.emplace_back(graphs.new_value());
  }

  PassCase finish(GraphValue output, GraphValues of_inputs, GraphValues of_weights = {}) {
    graphs.is_converted = true;
    graphs.symbols = graphs.inputs.emplace_back(graphs.new_value());
    graphs.key = key;
    graphs.gradients = {gradient};
    graphs.forward.outputs = {output};
    of_inputs.resize(graphs.inputs.size());
    graphs.input_gradient.outputs = std::move(of_inputs);
    graphs.weight_gradient.outputs = std::move(of_weights);
    return made;
  }

  PassCase made;
  LayerGraphs& graphs = made.graphs;
  const GraphValue gradient = graphs.new_value();
  const GraphValue key = graphs.new_value();
  const GraphBuilder f{graphs, graphs.forward};
  const GraphBuilder b{graphs, graphs.input_gradient};
  const GraphBuilder w{graphs, graphs.weight_gradient};

 private:
  at::Tensor random(const std::vector<int64_t>& shape) const {
    return random_tensor(shape, dtype_, graphs.num_values);
  }

  at::ScalarType dtype_;
};

// x + (h * tanh(h)) down, with h = x up.
PassCase residual_block_case() {
  CaseBuilder c("residual block");
  const GraphValue x = c.input({6, 8});
  const GraphValue up = c.weight({8, 20});
  const GraphValue down = c.weight({20, 8});
  const GraphValue h = c.f("aten::mm", {x, up});
  const GraphValue gate = c.f("aten::tanh", {h});
  const GraphValue active = c.f("aten::mul.Tensor", {h, gate});
  const GraphValue y = c.f("aten::add.Tensor", {x, c.f("aten::mm", {active, down})});

  const GraphValue d = c.b("aten::mm", {c.gradient, c.b("aten::t", {down})});
  const GraphValue of_gate = c.b("aten::tanh_backward", {c.b("aten::mul.Tensor", {d, h}), gate});
  const GraphValue dh = c.b("aten::add.Tensor", {c.b("aten::mul.Tensor", {d, gate}), of_gate});
  const GraphValue through = c.b("aten::mm", {dh, c.b("aten::t", {up})});
  return c.finish(y, {c.b("aten::add.Tensor", {through, c.gradient})},
                  {c.w("aten::mm", {c.w("aten::t", {x}), dh}),
                   c.w("aten::mm", {c.w("aten::t", {active}), c.gradient})});
}

PassCase transposed_copy_case() {
  CaseBuilder c("transposed copy");
  const int contiguous = static_cast<int>(at::MemoryFormat::Contiguous);
  const GraphValue y = c.f("aten::clone", {c.f("aten::t", {c.input({3, 5})}), contiguous});
  return c.finish(y, {c.b("aten::clone", {c.b("aten::t", {c.gradient}), contiguous})});
}

// With just enough logits for the chunked variant to be chosen.
PassCase vocabulary_loss_case() {
  constexpr int64_t kRows = 601;
  constexpr int64_t kClasses = 14003;
  CaseBuilder c("vocabulary loss");
  c.made.runs_on_device = false;
  const GraphValue x = c.input({kRows, 5});
  const GraphValue labels = c.given(at::arange(kRows, at::kLong).mul(23));
  const GraphValue weight = c.weight({5, kClasses});
  const GraphValue logits =
      c.f("aten::reshape", {c.f("aten::mm", {x, weight}), GraphList{size_of(x, 0), kClasses}});
  const GraphValue log_p = c.f("aten::_log_softmax", {logits, 1, false});
  const GraphValues loss =
      c.f.call("aten::nll_loss_forward", {log_p, labels, GraphArgument(), 2, -100}, 2);

  GraphValue d = c.b("aten::nll_loss_backward",
                     {c.gradient, log_p, labels, GraphArgument(), 2, -100, loss[1]});
  d = c.b("aten::_log_softmax_backward_data", {d, log_p, 1, static_cast<int>(at::kFloat)});
  return c.finish(loss[0], {c.b("aten::mm", {d, c.b("aten::t", {weight})})},
                  {c.w("aten::mm", {c.w("aten::t", {x}), d})});
}

enum class ImageCase { kBatchNorm, kGroupNorm, kAutocast };

// A convolution, a norm, a ReLU and a factor per channel.
PassCase image_block_case(const char* name, ImageCase kind) {
  CaseBuilder c(name);
  GraphValue x = c.input({2, 4, 5, 5});
  if (kind == ImageCase::kAutocast) {
    x = c.f("millrace::autocast", {x, static_cast<int>(at::kFloat)});
  }
  const GraphValue factor = c.input({2, 16, 1, 1});
  const GraphValue filters = c.weight({16, 4, 3, 3});
  const GraphValue gain = c.weight({16});
  const GraphValue bias = c.weight({16});
  const GraphList ones = {1, 1};
  const GraphList zeros = {0, 0};
  const GraphValue h =
      c.f("aten::convolution", {x, filters, GraphArgument(), ones, ones, ones, false, zeros, 1});
  const bool by_group = kind == ImageCase::kGroupNorm;
  GraphValues norm;
  if (by_group) {
    norm = c.f.call("aten::native_group_norm", {h, gain, bias, 2, 16, 25, 4, 1e-5}, 3);
  } else {
    norm = c.f.call("aten::_native_batch_norm_legit_functional",
                    {h, gain, bias, c.buffer({16}), c.buffer({16}), true, 0.1, 1e-5}, 5);
    c.graphs.buffer_updates = {norm[3], norm[4]};
  }
  const GraphValue active = c.f("aten::relu", {norm[0]});
  const GraphValue y = c.f("aten::mul.Tensor", {active, factor});

  const GraphValue of_factor =
      c.b("aten::sum.dim_IntList",
          {c.b("aten::mul.Tensor", {c.gradient, active}), GraphList{2, 3}, true});
  const GraphValue d =
      c.b("aten::threshold_backward", {c.b("aten::mul.Tensor", {c.gradient, factor}), active, 0});
  const GraphList all = {true, true, true};
  const GraphValues of_norm = by_group
                                  ? c.b.call("aten::native_group_norm_backward",
                                             {d, h, norm[1], norm[2], gain, 2, 16, 25, 4, all}, 3)
                                  : c.b.call("aten::native_batch_norm_backward",
                                             {d, h, gain, GraphArgument(), GraphArgument(), norm[1],
                                              norm[2], true, 1e-5, all},
                                             3);
  const auto convolve_back = [&](const GraphBuilder& op, GraphValue weight, std::size_t wanted) {
    const GraphValue result = c.graphs.new_value();
    op.call("aten::convolution_backward",
            {of_norm[0], x, weight, GraphArgument(), ones, ones, ones, false, zeros, 1,
             GraphList{wanted == 0, wanted == 1, false}},
            0);
    GraphValues& outputs =
        (wanted == 0 ? c.graphs.input_gradient : c.graphs.weight_gradient).nodes.back().outputs;
    outputs.resize(3);
    outputs[wanted] = result;
    return result;
  };
  return c.finish(y, {convolve_back(c.b, filters, 0), of_factor},
                  {convolve_back(c.w, c.graphs.sums[0], 1), of_norm[1], of_norm[2]});
}

PassCase padded_rows_case() {
  CaseBuilder c("padded rows");
  const GraphValue x = c.input({2, 8, 3});
  const GraphValue mask = c.given(at::arange(16, at::kLong).view({2, 8}).lt(11));
  const GraphValue rows = c.f.call("millrace::live_rows", {mask, 2, 8, 16}, 2)[0];
  const GraphValue bent = c.f("aten::tanh", {c.f("millrace::pack_rows", {x, rows, 0, 1})});
  const GraphValue live = c.f("aten::unsqueeze", {mask, 2});
  const GraphValue y =
      c.f("aten::mul.Tensor", {c.f("millrace::unpack_rows", {bent, rows, 0, 1, 2, 8}), live});

  GraphValue d = c.b("aten::mul.Tensor", {c.gradient, live});
  d = c.b("aten::tanh_backward", {c.b("millrace::pack_rows", {d, rows, 0, 1}), bent});
  return c.finish(y, {c.b("millrace::unpack_rows", {d, rows, 0, 1, 2, 8})});
}

PassCase causal_attention_case() {
  CaseBuilder c("causal attention", at::kDouble);
  GraphList arguments = {c.input({2, 4, 5, 6}), c.input({2, 4, 5, 6}), c.input({2, 4, 5, 6})};
  const GraphValue mask = c.f("aten::tril", {c.given(at::ones({2, 1, 5, 5}, at::kBool))});
  arguments.insert(arguments.end(),
                   {mask, GraphArgument(), false, 0.5, "safe", 0.0, 0, 3, c.key, 0, 1});
  const GraphValues out = c.f.call("millrace::attention", arguments, 2);
  arguments.insert(arguments.end(), {c.gradient, out[0], out[1], false});
  const GraphValues d = c.b.call("millrace::attention_backward", arguments, 4);
  return c.finish(out[0], {d[0], d[1], d[2]});
}

PassCase position_table_case() {
  CaseBuilder c("position table");
  const GraphValue x = c.input({2, 5, 4});
  const GraphValue positions = c.given(at::arange(10, at::kLong).view({2, 5}));
  c.graphs.batch_inputs = {positions};
  GraphValue angles = c.f("aten::_to_copy", {positions, static_cast<int>(at::kFloat)});
  angles = c.f("aten::mul.Scalar", {c.f("aten::unsqueeze", {angles, 2}), 0.3});
  angles = c.f("aten::cat", {GraphList(4, angles), 2});
  const GraphValue cosine = c.f("aten::cos", {angles});
  const GraphValue y = c.f("aten::addcmul", {c.f("aten::sin", {angles}), x, cosine});
  return c.finish(y, {c.b("aten::mul.Tensor", {c.gradient, cosine})});
}

PassCase dropout_case() {
  CaseBuilder c("dropout");
  const GraphValue x = c.input({6, 7});
  const GraphValue stays =
      c.f("aten::lt.Scalar", {c.f("millrace::uniform", {GraphList{6, 7}, 0, 2, c.key}), 0.75});
  const GraphValue noise =
      c.f("aten::div.Scalar", {c.f("aten::_to_copy", {stays, static_cast<int>(at::kFloat)}), 0.75});
  const GraphValue y = c.f("aten::mul.Tensor", {x, noise});
  return c.finish(y, {c.b("aten::mul.Tensor", {c.gradient, noise})});
}

PassCase widened_product_case() {
  CaseBuilder c("widened product");
  const auto widened = [&c](const std::vector<int64_t>& shape) {
    const GraphValue factor = c.given(at::ones(shape, at::kBFloat16).triu());
    return c.f("aten::_to_copy", {factor, static_cast<int>(at::kFloat)});
  };
  const GraphValue x = c.input({3, 5});
  const GraphValue y = c.f("aten::addmm", {x, widened({3, 4}), widened({4, 5}), 1, 1});
  return c.finish(y, {c.gradient});
}

PassCase recurrence_case() {
  CaseBuilder c("recurrence", at::kDouble);
  GraphList arguments = {"rnn_tanh",
                         c.input({4, 2, 3}),
                         GraphList(1, c.input({1, 2, 5})),
                         GraphList{c.weight({5, 3}), c.weight({5, 5})},
                         false,
                         false};
  const GraphValues out = c.f.call("millrace::rnn", arguments, 2);
  arguments.emplace_back(GraphList{c.gradient, c.b("aten::zeros_like", {out[1]})});
  const GraphValues d = c.b.call("millrace::rnn_backward", arguments, 4);
  return c.finish(out[0], {d[0], d[1]}, {d[2], d[3]});
}

}  // namespace

std::vector<PassCase> pass_cases() {
  return {residual_block_case(),
          transposed_copy_case(),
          vocabulary_loss_case(),
          image_block_case("batch norm block", ImageCase::kBatchNorm),
          image_block_case("group norm block", ImageCase::kGroupNorm),
          image_block_case("autocast block", ImageCase::kAutocast),
          padded_rows_case(),
          causal_attention_case(),
          position_table_case(),
          dropout_case(),
          widened_product_case(),
          recurrence_case()};
}

}  // namespace millrace::testing
