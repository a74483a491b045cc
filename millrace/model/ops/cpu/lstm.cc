// Builtin and converted LSTM layers on Millrace's kernel.
#include "millrace/model/ops/cpu/lstm.h"

#include <ATen/ops/empty.h>
#include <ATen/ops/zeros.h>

#include "millrace/model/intra_op.h"
#include "millrace/model/kernels/lstm.h"
#include "millrace/model/ops/cpu/product_choice.h"
#include "millrace/model/ops/cpu/recurrent.h"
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

// One direction of a converted layer. Direction 1 runs backward in time.
class LstmDirection {
 public:
  LstmDirection(const RnnArguments& rnn, int64_t direction, const at::Tensor& activations)
      : direction_(direction),
        has_biases_(rnn.has_biases()),
        input_(reordered(rnn.input).contiguous()),
        gates_(part_of(activations, 0, 4)),
        cells_(part_of(activations, 4, 1)),
        states_(part_of(activations, 5, 1)) {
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
    lstm_.uses_matrix_unit =
        product_choice_of(rnn.context.tuning).kernel == ProductKernel::kMatrixUnit;
  }

  RnnDirection forward() const {
    kernels::lstm_forward(lstm_);
    return {reordered(states_), {states_.select(0, -1), cells_.select(0, -1)}};
  }

  // `given` are the gradients of the whole layer's output, final state and final cell.
  RnnDirection backward(const Tensors& given) {
    kernels::LstmLayer& layer = lstm_.layers.front();
    const at::Tensor dstates = sequence(layer.hidden);
    dstates.copy_(reordered(given[0].narrow(2, direction_ * layer.hidden, layer.hidden)));
    dstates.select(0, -1).add_(given[1].select(0, direction_));
    const at::Tensor dgates = sequence(4 * layer.hidden);
    const at::TensorOptions options = input_.options();
    RnnDirection d{sequence(layer.inputs),
                   {at::empty({lstm_.batch, layer.hidden}, options),
                    at::empty({lstm_.batch, layer.hidden}, options)},
                   {at::zeros({4 * layer.hidden, layer.inputs}, options),
                    at::zeros({4 * layer.hidden, layer.hidden}, options)}};
    if (has_biases_) {
      d.weights.push_back(at::zeros({4 * layer.hidden}, options));
    }
    layer.gradients = {.states = dstates.const_data_ptr<float>(),
                       .final_cell = hold(given[2].select(0, direction_)),
                       .gates = dgates.data_ptr<float>(),
                       .input = d.sequence.data_ptr<float>(),
                       .initial_state = d.state[0].data_ptr<float>(),
                       .initial_cell = d.state[1].data_ptr<float>(),
                       .weight_input = d.weights[0].data_ptr<float>(),
                       .weight_hidden = d.weights[1].data_ptr<float>(),
                       .bias = has_biases_ ? d.weights[2].data_ptr<float>() : nullptr};
    kernels::lstm_backward(lstm_);
    kernels::lstm_weight_gradients(lstm_);
    if (has_biases_) {
      d.weights.push_back(d.weights[2].clone());
    }
    d.sequence = reordered(d.sequence);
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

  // The activations have six parts of the states' size.
  at::Tensor part_of(const at::Tensor& activations, int64_t first, int64_t count) const {
    return activations.view({6, -1})
        .narrow(0, first, count)
        .view({input_.size(0), input_.size(1), -1});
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

}  // namespace

const RnnKernel kLstmKernel = {
    .mode = "lstm",
    .gates = 4,
    .states = 2,
    .activation_elements =
        [](const RnnArguments& rnn) {
          return 6 * rnn.input.size(0) * rnn.input.size(1) * rnn.hidden();
        },
    .forward =
        [](const RnnArguments& rnn, int64_t direction, const at::Tensor& activations) {
          return LstmDirection(rnn, direction, activations).forward();
        },
    .backward =
        [](const RnnArguments& rnn, int64_t direction, const at::Tensor& activations,
           const Tensors& given) {
          return LstmDirection(rnn, direction, activations).backward(given);
        }};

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
