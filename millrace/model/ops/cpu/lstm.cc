// Builtin and converted LSTM layers on Millrace's kernel.
#include "millrace/model/ops/cpu/lstm.h"

#include <ATen/ops/cat.h>
#include <ATen/ops/empty.h>
#include <ATen/ops/stack.h>
#include <ATen/ops/zeros.h>

#include <string>
#include <vector>

#include "millrace/kernels/lstm.h"
#include "millrace/model/intra_op.h"
#include "millrace/model/ir/operator_table.h"
#include "millrace/model/ops/cpu/tensors.h"

namespace millrace::internal {
namespace {

kernels::Lstm lstm_recurrence_of(const at::Tensor& gates, const at::Tensor& weight_hidden,
                                 const at::Tensor& cells) {
  const kernels::LstmLayer layer{.hidden = weight_hidden.size(1),
                                 .weight_hidden = weight_hidden.const_data_ptr<float>(),
                                 .gates = gates.data_ptr<float>(),
                                 .cells = cells.data_ptr<float>()};
  return {.steps = gates.size(0),
          .batch = gates.size(1),
          .layers = {layer},
          .threads = intra_op_threads()};
}

bool is_cpu_float_of(const at::Tensor& tensor, const std::vector<int64_t>& sizes) {
  return is_cpu_float(tensor) && tensor.sizes().equals(sizes);
}

// The arguments that millrace::rnn and millrace::rnn_backward share.
struct RnnArguments {
  explicit RnnArguments(const KernelCall& call)
      : mode(call.arguments[0].toStringRef()),
        input(call.tensor(1)),
        state(call.arguments[2].toTensorVector()),
        weights(call.arguments[3].toTensorVector()),
        weights_per_direction(call.arguments[4].toBool() ? 4 : 2),
        directions(call.arguments[5].toBool() ? 2 : 1) {}

  int64_t hidden() const { return state[0].size(2); }

  bool is_state(const at::Tensor& tensor) const {
    return is_cpu_float_of(tensor, {directions, input.size(1), hidden()});
  }

  // They may come from a model folder, so every size is checked.
  bool fit_lstm_kernel() const {
    if (!kernels::has_wide_vectors() || mode != "lstm" || !is_cpu_float(input, 3) ||
        state.size() != 2 || !is_cpu_float(state[0], 3) || !is_state(state[0]) ||
        !is_state(state[1]) || std::ssize(weights) != directions * weights_per_direction) {
      return false;
    }
    const int64_t gates = 4 * hidden();
    const std::vector<std::vector<int64_t>> sizes = {
        {gates, input.size(2)}, {gates, hidden()}, {gates}, {gates}};
    for (int64_t w = 0; w < std::ssize(weights); ++w) {
      if (!is_cpu_float_of(weights[w], sizes[w % weights_per_direction])) {
        return false;
      }
    }
    return true;
  }

  bool fit_outputs(const Tensors& gradients) const {
    return gradients.size() == 3 &&
           is_cpu_float_of(gradients[0], {input.size(0), input.size(1), directions * hidden()}) &&
           is_state(gradients[1]) && is_state(gradients[2]);
  }

  std::string mode;
  at::Tensor input;
  Tensors state;
  Tensors weights;
  int64_t weights_per_direction;
  int64_t directions;
};

// One direction of a converted layer, after its forward pass. Direction 1 runs backward in time.
class LstmDirection {
 public:
  struct Gradients {
    at::Tensor input;
    at::Tensor initial_state;
    at::Tensor initial_cell;
    Tensors weights;
  };

  LstmDirection(const RnnArguments& rnn, int64_t direction)
      : direction_(direction),
        has_biases_(rnn.weights_per_direction == 4),
        input_(reordered(rnn.input).contiguous()),
        gates_(sequence(4 * rnn.hidden())),
        cells_(sequence(rnn.hidden())),
        states_(sequence(rnn.hidden())) {
    const int64_t w = direction * rnn.weights_per_direction;
    const kernels::LstmLayer layer{
        .inputs = input_.size(2),
        .hidden = rnn.hidden(),
        .weight_input = hold(rnn.weights[w]),
        .weight_hidden = hold(rnn.weights[w + 1]),
        .bias = has_biases_ ? hold(rnn.weights[w + 2].add(rnn.weights[w + 3])) : nullptr,
        .input = input_.const_data_ptr<float>(),
        .initial_state = hold(rnn.state[0].select(0, direction)),
        .initial_cell = hold(rnn.state[1].select(0, direction)),
        .gates = gates_.data_ptr<float>(),
        .cells = cells_.data_ptr<float>(),
        .states = states_.data_ptr<float>()};
    lstm_ = {input_.size(0), input_.size(1), {layer}};
    lstm_.threads = intra_op_threads();
    kernels::lstm_forward(lstm_);
  }

  at::Tensor output() const { return reordered(states_); }
  at::Tensor final_state() const { return states_.select(0, -1); }
  at::Tensor final_cell() const { return cells_.select(0, -1); }

  // `given` are the gradients of the whole layer's output, final state and final cell.
  Gradients backward(const Tensors& given) {
    kernels::LstmLayer& layer = lstm_.layers.front();
    const at::Tensor dstates = sequence(layer.hidden);
    dstates.copy_(reordered(given[0].narrow(2, direction_ * layer.hidden, layer.hidden)));
    dstates.select(0, -1).add_(given[1].select(0, direction_));
    const at::Tensor dgates = sequence(4 * layer.hidden);
    const at::TensorOptions options = input_.options();
    Gradients d{sequence(layer.inputs),
                at::empty({lstm_.batch, layer.hidden}, options),
                at::empty({lstm_.batch, layer.hidden}, options),
                {at::zeros({4 * layer.hidden, layer.inputs}, options),
                 at::zeros({4 * layer.hidden, layer.hidden}, options)}};
    if (has_biases_) {
      d.weights.push_back(at::zeros({4 * layer.hidden}, options));
    }
    layer.gradients = {.states = dstates.const_data_ptr<float>(),
                       .final_cell = hold(given[2].select(0, direction_)),
                       .gates = dgates.data_ptr<float>(),
                       .input = d.input.data_ptr<float>(),
                       .initial_state = d.initial_state.data_ptr<float>(),
                       .initial_cell = d.initial_cell.data_ptr<float>(),
                       .weight_input = d.weights[0].data_ptr<float>(),
                       .weight_hidden = d.weights[1].data_ptr<float>(),
                       .bias = has_biases_ ? d.weights[2].data_ptr<float>() : nullptr};
    kernels::lstm_backward(lstm_);
    kernels::lstm_weight_gradients(lstm_);
    if (has_biases_) {
      d.weights.push_back(d.weights[2].clone());
    }
    d.input = reordered(d.input);
    return d;
  }

 private:
  // Between the order of time and that of this direction's steps.
  at::Tensor reordered(const at::Tensor& tensor) const {
    return direction_ == 0 ? tensor : tensor.flip({0});
  }

  at::Tensor sequence(int64_t width) const {
    return at::empty({input_.size(0), input_.size(1), width}, input_.options());
  }

  const float* hold(const at::Tensor& tensor) {
    return held_.emplace_back(tensor.contiguous()).const_data_ptr<float>();
  }

  int64_t direction_;
  bool has_biases_;
  at::Tensor input_;
  at::Tensor gates_;
  at::Tensor cells_;
  at::Tensor states_;
  Tensors held_;  // what else `lstm_` points to
  kernels::Lstm lstm_;
};

bool accepts_rnn(const KernelCall& call) { return RnnArguments(call).fit_lstm_kernel(); }

bool accepts_rnn_backward(const KernelCall& call) {
  return accepts_rnn(call) && RnnArguments(call).fit_outputs(call.arguments[6].toTensorVector());
}

Tensors cpu_rnn(const KernelCall& call) {
  const RnnArguments rnn(call);
  Tensors outputs;
  Tensors states;
  Tensors cells;
  for (int64_t direction = 0; direction < rnn.directions; ++direction) {
    const LstmDirection pass(rnn, direction);
    outputs.push_back(pass.output());
    states.push_back(pass.final_state());
    cells.push_back(pass.final_cell());
  }
  return Tensors{rnn.directions == 1 ? outputs[0] : at::cat(outputs, 2), at::stack(states),
                 at::stack(cells)};
}

// The operator gets no activations, so it repeats the forward pass.
Tensors cpu_rnn_backward(const KernelCall& call) {
  const RnnArguments rnn(call);
  const Tensors given = call.arguments[6].toTensorVector();
  Tensors results(3);  // of the input, the initial state and the initial cell; the weights follow
  Tensors states;
  Tensors cells;
  for (int64_t direction = 0; direction < rnn.directions; ++direction) {
    const LstmDirection::Gradients d = LstmDirection(rnn, direction).backward(given);
    results[0] = direction == 0 ? d.input : results[0].add(d.input);
    states.push_back(d.initial_state);
    cells.push_back(d.initial_cell);
    results.insert(results.end(), d.weights.begin(), d.weights.end());
  }
  results[1] = at::stack(states);
  results[2] = at::stack(cells);
  return results;
}

const CpuKernel kCpuRnn("millrace::rnn", &accepts_rnn, &cpu_rnn);
const CpuKernel kCpuRnnBackward("millrace::rnn_backward", &accepts_rnn_backward, &cpu_rnn_backward);

}  // namespace

bool has_cpu_lstm(CpuKernels choice, const at::Tensor& gates, const at::Tensor& weight_hidden) {
  return choice != CpuKernels::kLibtorch && kernels::has_wide_vectors() && is_cpu_float(gates, 3) &&
         is_cpu_float(weight_hidden, 2) && gates.is_contiguous() && weight_hidden.is_contiguous() &&
         gates.size(2) == 4 * weight_hidden.size(1);
}

void cpu_lstm_recurrence(const at::Tensor& gates, const at::Tensor& weight_hidden,
                         const at::Tensor& cells, const at::Tensor& states) {
  kernels::Lstm recurrence = lstm_recurrence_of(gates, weight_hidden, cells);
  recurrence.layers.front().states = states.data_ptr<float>();
  kernels::lstm_forward(recurrence);
}

void cpu_lstm_recurrence_backward(const at::Tensor& gates, const at::Tensor& weight_hidden,
                                  const at::Tensor& cells, const at::Tensor& state_gradients,
                                  const at::Tensor& gate_gradients) {
  kernels::Lstm recurrence = lstm_recurrence_of(gates, weight_hidden, cells);
  recurrence.layers.front().gradients = {.states = state_gradients.const_data_ptr<float>(),
                                         .gates = gate_gradients.data_ptr<float>()};
  kernels::lstm_backward(recurrence);
}

}  // namespace millrace::internal
