// Long short-term memory, and its backward through time by hand. What depends on the state goes
// step by step; what depends on the input alone, and every weight gradient, is one matrix product
// over all positions. So the weight half costs three calls, whatever the length.
//
// Shapes: T positions, B samples, E inputs, N hidden, G = 4 N of the part. Inside, time comes
// first: a step is then one contiguous piece.
//
// A part has some hidden units, all four gates of each. Its state depends on everybody's of the
// step before, so the parts meet at every step, forward and back.
//
// On the CPU, a whole float32 layer runs its steps in kernels/lstm.h. The loops here serve the
// rest.
#include "millrace/model/ops/cpu/lstm.h"

#include <ATen/ops/add.h>
#include <ATen/ops/addmm.h>
#include <ATen/ops/cat.h>
#include <ATen/ops/empty.h>
#include <ATen/ops/empty_like.h>
#include <ATen/ops/mm.h>
#include <ATen/ops/mul.h>
#include <ATen/ops/sigmoid_backward.h>
#include <ATen/ops/tanh.h>
#include <ATen/ops/tanh_backward.h>
#include <ATen/ops/zeros.h>
#include <fmt/format.h>

#include <cmath>
#include <utility>

#include "millrace/model/ir/operator_table.h"
#include "millrace/model/layers.h"
#include "millrace/model/layers/builtin_layer.h"

namespace millrace {
namespace {

// One step of one sample. `state_grad` comes in as the gradient of h, `cell_grad` as what later
// steps want of c; it leaves as what this step wants of the cell before. `before` is null at the
// first step, where that cell is zero.
template <typename T>
void step_back(const T* __restrict gates, const T* __restrict tanh_cell, const T* __restrict before,
               const T* __restrict state_grad, int64_t hidden, T* __restrict cell_grad,
               T* __restrict gate_grad) {
  const T one{1};
  for (int64_t n = 0; n < hidden; ++n) {
    const T input = gates[n];
    const T forget = gates[hidden + n];
    const T cell = gates[2 * hidden + n];
    const T output = gates[3 * hidden + n];
    const T t = tanh_cell[n];
    const T dc = cell_grad[n] + state_grad[n] * output * (one - t * t);
    gate_grad[n] = dc * cell * input * (one - input);
    gate_grad[hidden + n] = before == nullptr ? T{0} : dc * before[n] * forget * (one - forget);
    gate_grad[2 * hidden + n] = dc * input * (one - cell * cell);
    gate_grad[3 * hidden + n] = state_grad[n] * t * output * (one - output);
    cell_grad[n] = dc * forget;
  }
}

// The same for all samples of step `t`, in tensor operators.
void step_back_on_device(const at::Tensor& gates_TBG, const at::Tensor& cells_TBN,
                         const at::Tensor& tanh_cells_TBN, const at::Tensor& state_grad, int64_t t,
                         const at::Tensor& cell_grad, const at::Tensor& gate_grad_TBG) {
  const Tensors gates = gates_TBG.select(0, t).chunk(4, 1);  // input, forget, cell, output
  const at::Tensor tanh_cell = tanh_cells_TBN.select(0, t);
  const at::Tensor dc = at::tanh_backward(state_grad.mul(gates[3]), tanh_cell).add_(cell_grad);
  const at::Tensor forget_grad =
      t == 0 ? at::zeros(dc.sizes(), dc.options())
             : at::sigmoid_backward(dc.mul(cells_TBN.select(0, t - 1)), gates[1]);
  const Tensors gate_grads = {at::sigmoid_backward(dc.mul(gates[2]), gates[0]), forget_grad,
                              at::tanh_backward(dc.mul(gates[0]), gates[2]),
                              at::sigmoid_backward(state_grad.mul(tanh_cell), gates[3])};
  gate_grad_TBG.select(0, t).copy_(at::cat(gate_grads, 1));
  cell_grad.copy_(dc.mul(gates[1]));
}

// `gates` comes in as the input's share of the gates. It is returned activated, with the cells of
// this shard and the states of all.
Tensors lstm_kernel(const KernelCall& call) {
  const at::Tensor& gates_TBG = call.tensor(0);
  const at::Tensor& weight_hidden = call.tensor(1);
  const int64_t length = gates_TBG.size(0);
  const int64_t batch = gates_TBG.size(1);
  const int64_t units = gates_TBG.size(2) / 4;
  const int64_t hidden = weight_hidden.size(1);
  at::Tensor cells_TBN = at::empty({length, batch, units}, gates_TBG.options());
  at::Tensor states_TBN = at::empty({length, batch, hidden}, gates_TBG.options());
  if (internal::has_cpu_lstm(call.context.kernels, gates_TBG, weight_hidden)) {
    internal::cpu_lstm_recurrence(gates_TBG, weight_hidden, cells_TBN, states_TBN);
    return {gates_TBG, std::move(cells_TBN), std::move(states_TBN)};
  }
  for (int64_t t = 0; t < length; ++t) {
    at::Tensor gates = gates_TBG.select(0, t);
    if (t > 0) {
      gates.addmm_(states_TBN.select(0, t - 1), weight_hidden.t());
    }
    const at::Tensor input_and_forget = gates.narrow(1, 0, 2 * units).sigmoid_();
    const at::Tensor cell_gate = gates.narrow(1, 2 * units, units).tanh_();
    const at::Tensor output_gate = gates.narrow(1, 3 * units, units).sigmoid_();
    at::Tensor cell = cells_TBN.select(0, t);
    at::mul_out(cell, input_and_forget.narrow(1, 0, units), cell_gate);
    if (t > 0) {
      cell.addcmul_(input_and_forget.narrow(1, units, units), cells_TBN.select(0, t - 1));
    }
    at::Tensor state = states_TBN.select(0, t);
    if (units < hidden) {
      state.copy_(call.peers().gather(at::mul(output_gate, at::tanh(cell)), 1));
    } else {
      at::mul_out(state, output_gate, at::tanh(cell));
    }
  }
  return {gates_TBG, std::move(cells_TBN), std::move(states_TBN)};
}

// The gradients of the gates before their activations, all steps. `grad` is [B, T, hidden].
Tensors lstm_backward_kernel(const KernelCall& call) {
  const at::Tensor& gates_TBG = call.tensor(1);
  const at::Tensor& cells_TBN = call.tensor(2);
  const at::Tensor& weight_hidden = call.tensor(3);
  const int64_t first_unit = call.integer(4);
  const int64_t units = cells_TBN.size(2);
  const bool is_shard = units < weight_hidden.size(1);
  const at::Tensor grad_TBN =
      call.tensor(0).transpose(0, 1).narrow(2, first_unit, units).contiguous();
  at::Tensor gate_grad_TBG = at::empty_like(gates_TBG);
  if (internal::has_cpu_lstm(call.context.kernels, gates_TBG, weight_hidden)) {
    internal::cpu_lstm_recurrence_backward(gates_TBG, weight_hidden, cells_TBN, grad_TBN,
                                           gate_grad_TBG);
    return {std::move(gate_grad_TBG)};
  }
  const at::Tensor tanh_cells_TBN = at::tanh(cells_TBN);
  const int64_t length = gates_TBG.size(0);
  const int64_t batch = gates_TBG.size(1);
  at::Tensor cell_grad_BN = at::zeros({batch, units}, gates_TBG.options());
  for (int64_t t = length - 1; t >= 0; --t) {
    at::Tensor state_grad_BN = grad_TBN.select(0, t);
    if (t + 1 < length && is_shard) {
      const at::Tensor back_BN =
          call.peers().sum(at::mm(gate_grad_TBG.select(0, t + 1), weight_hidden));
      state_grad_BN = at::add(state_grad_BN, back_BN.narrow(1, first_unit, units));
    } else if (t + 1 < length) {
      state_grad_BN = at::addmm(state_grad_BN, gate_grad_TBG.select(0, t + 1), weight_hidden);
    }
    if (!gates_TBG.is_cpu()) {
      step_back_on_device(gates_TBG, cells_TBN, tanh_cells_TBN, state_grad_BN, t, cell_grad_BN,
                          gate_grad_TBG);
      continue;
    }
    internal::with_float_type(gates_TBG.scalar_type(), [&](auto zero) {
      using T = decltype(zero);
      const int64_t first = t * batch * units;
      const int64_t before = first - batch * units;
      for (int64_t row = 0; row < batch * units; row += units) {
        step_back<T>(gates_TBG.data_ptr<T>() + 4 * (first + row),
                     tanh_cells_TBN.data_ptr<T>() + first + row,
                     t == 0 ? nullptr : cells_TBN.data_ptr<T>() + before + row,
                     state_grad_BN.data_ptr<T>() + row, units, cell_grad_BN.data_ptr<T>() + row,
                     gate_grad_TBG.data_ptr<T>() + 4 * (first + row));
      }
    });
  }
  return {std::move(gate_grad_TBG)};
}

const InternalOperator kLstmOperator(
    "millrace::lstm_(Tensor(a!) gates, Tensor weight_hidden) -> (Tensor(a!), Tensor, Tensor)",
    &lstm_kernel);
const InternalOperator kLstmBackwardOperator(
    "millrace::lstm_backward(Tensor grad, Tensor gates, Tensor cells, Tensor weight_hidden, "
    "int first_unit) -> Tensor",
    &lstm_backward_kernel);

struct LstmShape {
  int64_t in;
  int64_t hidden;  // of the whole layer
  RowRange own;    // the hidden units that this shard has

  int64_t units() const { return own.end - own.begin; }
  bool is_shard() const { return units() < hidden; }
};

// [T, B, X] as the matrix of its rows.
GraphValue sequence_rows(const GraphBuilder& op, GraphValue x) {
  return op("aten::reshape", {x, GraphList{product_of(x, 0, 2), size_of(x, 2)}});
}

GraphValue swap_time_and_batch(const GraphBuilder& op, GraphValue x) {
  return op("aten::contiguous", {op("aten::transpose.int", {x, 0, 1})});
}

GraphValues lstm_weight_gradients(const GraphBuilder& op, GraphValue x_TBE, GraphValue states_TBN,
                                  GraphValue dgates_TBG) {
  const auto product = [&op](GraphValue gradient, GraphValue input) {
    const GraphValue transposed = op("aten::t", {sequence_rows(op, gradient)});
    return op("aten::mm", {transposed, sequence_rows(op, input)});
  };
  // The state that a step read is that of the step before; the first read none.
  const GraphValue later_TBG = op("aten::slice.Tensor", {dgates_TBG, 0, 1});
  const GraphValue earlier_TBN = op("aten::slice.Tensor", {states_TBN, 0, 0, -1});
  return {product(dgates_TBG, x_TBE), product(later_TBG, earlier_TBN),
          op("aten::sum.dim_IntList", {sequence_rows(op, dgates_TBG), GraphList{0}})};
}

LayerGraphs lstm_graphs(const LstmShape& shape) {
  internal::LayerBuilder g(3);
  const GraphValue x_TBE = swap_time_and_batch(g.forward, g.input);
  GraphValue gates = g.forward("aten::addmm", {g.weight(2), sequence_rows(g.forward, x_TBE),
                                               g.forward("aten::t", {g.weight(0)})});
  gates = g.forward("aten::view", {gates, GraphList{sizes_of(x_TBE, 0, 2), 4 * shape.units()}});
  const GraphValues steps = g.forward.call("millrace::lstm_", {gates, g.weight(1)}, 3);
  const GraphValue states_TBN = steps[2];
  const GraphValue y = swap_time_and_batch(g.forward, states_TBN);

  const GraphValue dgates_TBG = g.backward(
      "millrace::lstm_backward", {g.gradient, steps[0], steps[1], g.weight(1), shape.own.begin});
  GraphValue dx = g.backward("aten::mm", {sequence_rows(g.backward, dgates_TBG), g.weight(0)});
  if (shape.is_shard()) {
    dx = g.backward("millrace::all_reduce", {dx});
  }
  dx = g.backward("aten::view", {dx, GraphList{sizes_of(x_TBE, 0)}});
  dx = swap_time_and_batch(g.backward, dx);
  return g.finish(y, dx, lstm_weight_gradients(g.backward_weight, x_TBE, states_TBN, dgates_TBG));
}

std::vector<ParameterSpec> lstm_parameters(const LstmShape& shape) {
  const double bound = 1.0 / std::sqrt(static_cast<double>(shape.hidden));
  std::vector<RowRange> rows;
  for (int64_t gate = 0; shape.is_shard() && gate < 4; ++gate) {
    rows.push_back({gate * shape.hidden + shape.own.begin, gate * shape.hidden + shape.own.end});
  }
  return {{"weight_input", {4 * shape.units(), shape.in}, bound, 0, {}, rows},
          {"weight_hidden", {4 * shape.units(), shape.hidden}, bound, 0, {}, rows},
          {"bias", {4 * shape.units()}, bound, 0, {}, rows}};
}

LayerPtr lstm_layer(std::string name, const LstmShape& shape) {
  LayerDefinition layer{.name = std::move(name), .kind = "lstm"};
  layer.parameters = lstm_parameters(shape);
  layer.outputs = [shape](const Layer& self, const TensorSpecs& inputs) {
    const TensorSpec& input = internal::float_input(self, inputs);
    if (input.sample_shape.size() != 2 || input.sample_shape[1] != shape.in) {
      internal::refuse_input(self, fmt::format("[length, {}]", shape.in), input);
    }
    return TensorSpecs{TensorSpec{{input.sample_shape[0], shape.hidden}, input.dtype}};
  };
  // The products alone: four gates of each unit, from the input at every step and from the state at
  // every step but the first.
  layer.flops = [shape](const TensorSpecs& inputs) {
    const auto length = static_cast<double>(inputs[0].sample_shape[0]);
    return 8 * static_cast<double>(shape.units()) *
           (length * static_cast<double>(shape.in) +
            (length - 1) * static_cast<double>(shape.hidden));
  };
  layer.graphs = [shape](std::size_t) { return lstm_graphs(shape); };
  layer.splits_samples = true;
  layer.split = [shape, whole = layer.name](int part, int parts) {
    const LstmShape shard{shape.in, shape.hidden, rows_of_part(shape.hidden, part, parts)};
    return shape.hidden >= parts ? lstm_layer(whole, shard) : nullptr;
  };
  return make_graph_layer(std::move(layer));
}

}  // namespace

LayerPtr lstm(std::string name, int64_t in, int64_t hidden) {
  if (in < 1 || hidden < 1) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("layer \"{}\" (lstm): inputs and hidden units must be at least 1, "
                            "found {} and {}",
                            name, in, hidden));
  }
  return lstm_layer(std::move(name), {in, hidden, {0, hidden}});
}

}  // namespace millrace
