#include "millrace/methods/fusion/torch/wavefront_operators.h"

#include <ATen/ops/empty.h>

#include <algorithm>

#include "millrace/model/intra_op.h"
#include "millrace/model/ir/operator_table.h"
#include "millrace/model/kernels/lstm.h"
#include "millrace/model/ops/cpu/tensors.h"

namespace millrace::wavefront {
namespace {

// One call of either operator. Its tensors may come from a model folder, so all sizes are checked.
class WavefrontCall {
 public:
  explicit WavefrontCall(const KernelCall& call)
      : call_(call),
        signal_(call.tensor(0).contiguous()),
        operands_(call.arguments[1].toTensorVector()) {
    lstm_.steps = signal_.size(0);
    lstm_.batch = signal_.size(1);
  }

  Tensors forward() {
    for (std::size_t first = 0; first < operands_.size(); first += kNumForwardOperands) {
      add_forward(at::TensorList(operands_).slice(first, kNumForwardOperands));
    }
    choose_threads();
    kernels::lstm_forward(lstm_);
    return results_;
  }

  Tensors backward() {
    for (std::size_t first = 0; first < operands_.size(); first += kNumBackwardOperands) {
      add_backward(at::TensorList(operands_).slice(first, kNumBackwardOperands),
                   /*is_last=*/first + kNumBackwardOperands == operands_.size());
    }
    std::ranges::reverse(lstm_.layers);
    choose_threads();
    kernels::lstm_backward(lstm_);
    return results_;
  }

 private:
  kernels::LstmLayer& add_layer(at::TensorList given) {
    kernels::LstmLayer& layer = lstm_.layers.emplace_back();
    layer.inputs = given[kWeightInput].size(1);
    layer.hidden = given[kWeightHidden].size(1);
    layer.weight_input = hold(given[kWeightInput], {4 * layer.hidden, layer.inputs});
    layer.weight_hidden = hold(given[kWeightHidden], {4 * layer.hidden, layer.hidden});
    layer.initial_cell = hold(given[kInitialCell], {1, lstm_.batch, layer.hidden});
    results_.resize(results_.size() + kNumResults);
    return layer;
  }

  void add_forward(at::TensorList given) {
    kernels::LstmLayer& layer = add_layer(given);
    layer.bias = hold(given[kBias], {4 * layer.hidden});
    layer.initial_state = hold(given[kInitialState], {1, lstm_.batch, layer.hidden});
    layer.input = hold(signal_, {lstm_.steps, lstm_.batch, layer.inputs});
    layer.input_mask = hold_mask(given[kMask]);
    if (layer.input_mask == nullptr) {
      result(kMaskedInput) = signal_;
    } else {
      layer.masked_input = allocate(kMaskedInput, lstm_.steps, layer.inputs);
    }
    layer.gates = allocate(kGates, lstm_.steps, 4 * layer.hidden);
    layer.cells = allocate(kCells, lstm_.steps, layer.hidden);
    layer.states = allocate(kStates, lstm_.steps, layer.hidden);
    signal_ = result(kStates);
  }

  void add_backward(at::TensorList given, bool is_last) {
    const auto is_read = [this, first = results_.size()](std::size_t index) {
      return call_.needs_output(first + index);
    };
    kernels::LstmLayer& layer = add_layer(given);
    layer.gates = given[kSavedGates].data_ptr<float>();
    layer.cells = given[kSavedCells].data_ptr<float>();
    kernels::LstmGradients& d = layer.gradients;
    d.states = hold(signal_, given[kSavedCells].sizes());
    d.states_mask = hold_mask(given[kMask]);
    d.final_state = hold(given[kFinalStateGradient], {1, lstm_.batch, layer.hidden});
    d.final_cell = hold(given[kFinalCellGradient], {1, lstm_.batch, layer.hidden});
    d.gates = allocate(kGateGradient, lstm_.steps, 4 * layer.hidden);
    if (!is_last || is_read(kInputGradient)) {
      d.input = allocate(kInputGradient, lstm_.steps, layer.inputs);
    }
    if (is_read(kInitialStateGradient)) {
      d.initial_state = allocate(kInitialStateGradient, 1, layer.hidden);
    }
    if (is_read(kInitialCellGradient)) {
      d.initial_cell = allocate(kInitialCellGradient, 1, layer.hidden);
    }
    signal_ = result(kInputGradient);
  }

  // The blocks of steps do not depend on the threads, so neither do the results.
  void choose_threads() {
    lstm_.threads = intra_op_threads();
    lstm_.options.input_steps = call_.integer(2);
    lstm_.options.wavefront_threads = lstm_.threads.count;
    lstm_.options.input_thread = lstm_.threads.count >= 2 * std::ssize(lstm_.layers);
  }

  const float* hold(const at::Tensor& tensor, at::IntArrayRef sizes) {
    if (!tensor.defined()) {
      return nullptr;
    }
    TORCH_CHECK(internal::is_cpu_float(tensor) && tensor.sizes().equals(sizes), "expected float32 ",
                sizes, " on the CPU, found ", dtype_name(tensor.scalar_type()), " ", tensor.sizes(),
                "; set train.fusion.wavefront_steps = 0");
    return held_.emplace_back(tensor.contiguous()).const_data_ptr<float>();
  }

  const float* hold_mask(const at::Tensor& mask) {
    return mask.defined() ? hold(mask.to(at::kFloat).expand_as(signal_), signal_.sizes()) : nullptr;
  }

  // Of the layer that was added last.
  at::Tensor& result(std::size_t index) { return results_[results_.size() - kNumResults + index]; }

  float* allocate(std::size_t index, int64_t steps, int64_t width) {
    result(index) = at::empty({steps, lstm_.batch, width}, at::kFloat);
    return result(index).data_ptr<float>();
  }

  const KernelCall& call_;
  at::Tensor signal_;  // of the next layer
  Tensors operands_;
  Tensors held_;  // what `lstm_` reads
  Tensors results_;
  kernels::Lstm lstm_;
};

const InternalOperator kForwardOperator(
    "millrace::lstm_wavefront(Tensor signal, Tensor[] operands, int steps) -> Tensor[]",
    [](const KernelCall& call) { return WavefrontCall(call).forward(); });
const InternalOperator kBackwardOperator(
    "millrace::lstm_wavefront_backward(Tensor signal, Tensor[] operands, int steps) -> Tensor[]",
    [](const KernelCall& call) { return WavefrontCall(call).backward(); });

}  // namespace
}  // namespace millrace::wavefront
