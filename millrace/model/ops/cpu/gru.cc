// A converted GRU layer on Millrace's kernel. The products over all steps are ordinary ones.
#include "millrace/model/kernels/gru.h"

#include <functional>

#include "millrace/model/intra_op.h"
#include "millrace/model/ops/cpu/matmul.h"
#include "millrace/model/ops/cpu/recurrent.h"
#include "millrace/model/ops/cpu/tensors.h"

namespace millrace::internal {
namespace {

// The activations of one direction, as matrices with a row for each step and sample.
class GruDirection {
 public:
  GruDirection(const RnnArguments& rnn, int64_t direction, const at::Tensor& activations)
      : rnn_(rnn),
        direction_(direction),
        batch_(rnn.input.size(1)),
        rows_(rnn.input.size(0) * batch_),
        inputs_(rnn.input.flatten(0, 1)),
        gates_(activations.narrow(0, 0, 3 * rows_ * rnn.hidden()).view({rows_, -1})),
        candidates_(activations.narrow(0, gates_.numel(), rows_ * rnn.hidden())),
        states_(activations.slice(0, 4 * rows_ * rnn.hidden()).view({rows_ + batch_, -1})) {}

  RnnDirection forward() const {
    const at::Tensor none;
    const at::Tensor input_bias = rnn_.has_biases() ? weight(2).contiguous() : none;
    const at::Tensor state_bias = rnn_.has_biases() ? weight(3).contiguous() : none;
    gates_.copy_(matrix_product(rnn_.context, inputs_, weight(0).t(), input_bias));
    states_.narrow(0, is_reversed() ? rows_ : 0, batch_).copy_(rnn_.state[0][direction_]);
    const kernels::PrepackedMatrix packed = pack(weight(1).t());
    const float* bias = floats_or_null(state_bias);
    for_samples([&](const kernels::Gru& gru, kernels::WorkRange samples) {
      kernels::gru_forward(gru, packed, bias, samples.first, samples.count);
    });
    return {as_sequence(states_.narrow(0, is_reversed() ? 0 : batch_, rows_)),
            {states_.narrow(0, is_reversed() ? 0 : rows_, batch_)}};
  }

  RnnDirection backward(const Tensors& given) const {
    const at::Tensor of_input = gates_.new_empty(gates_.sizes());
    const at::Tensor of_state = gates_.new_empty(gates_.sizes());
    const at::Tensor carried = given[1][direction_].clone(at::MemoryFormat::Contiguous);
    const kernels::GruGradients gradients{
        given[0].const_data_ptr<float>() + direction_ * rnn_.hidden(), given[0].size(2),
        carried.data_ptr<float>(), of_input.data_ptr<float>(), of_state.data_ptr<float>()};
    const kernels::PrepackedMatrix packed = pack(weight(1));
    for_samples([&](const kernels::Gru& gru, kernels::WorkRange samples) {
      kernels::gru_backward(gru, packed, gradients, samples.first, samples.count);
    });
    const at::Tensor before = states_.narrow(0, is_reversed() ? batch_ : 0, rows_);
    RnnDirection result{as_sequence(matrix_product(rnn_.context, of_input, weight(0))),
                        {carried},
                        {matrix_product(rnn_.context, of_input.t(), inputs_),
                         matrix_product(rnn_.context, of_state.t(), before)}};
    if (rnn_.has_biases()) {
      result.weights.insert(result.weights.end(), {of_input.sum(0), of_state.sum(0)});
    }
    return result;
  }

 private:
  bool is_reversed() const { return direction_ == 1; }
  const at::Tensor& weight(int64_t index) const { return rnn_.weight(direction_, index); }
  at::Tensor as_sequence(const at::Tensor& rows) const {
    return rows.view({rnn_.input.size(0), batch_, -1});
  }

  static kernels::PrepackedMatrix pack(const at::Tensor& matrix) {
    return kernels::prepack(matrix_of(matrix), matrix.size(0), matrix.size(1));
  }

  void for_samples(const std::function<void(const kernels::Gru&, kernels::WorkRange)>& work) const {
    const kernels::Gru gru{rnn_.input.size(0),
                           batch_,
                           rnn_.hidden(),
                           is_reversed(),
                           gates_.data_ptr<float>(),
                           candidates_.data_ptr<float>(),
                           states_.data_ptr<float>()};
    const double flops = 2 * static_cast<double>(gru.steps * weight(1).numel());
    kernels::for_ranges(intra_op_threads(), {batch_, flops},
                        [&](kernels::WorkRange samples) { work(gru, samples); });
  }

  const RnnArguments& rnn_;
  int64_t direction_;
  int64_t batch_;
  int64_t rows_;
  at::Tensor inputs_;
  at::Tensor gates_;
  at::Tensor candidates_;
  at::Tensor states_;
};

}  // namespace

const RnnKernel kGruKernel = {
    .mode = "gru",
    .gates = 3,
    .states = 1,
    .activation_elements =
        [](const RnnArguments& rnn) {
          return (5 * rnn.input.size(0) + 1) * rnn.input.size(1) * rnn.hidden();
        },
    .forward =
        [](const RnnArguments& rnn, int64_t direction, const at::Tensor& activations) {
          return GruDirection(rnn, direction, activations).forward();
        },
    .backward =
        [](const RnnArguments& rnn, int64_t direction, const at::Tensor& activations,
           const Tensors& given) {
          return GruDirection(rnn, direction, activations).backward(given);
        }};

}  // namespace millrace::internal
