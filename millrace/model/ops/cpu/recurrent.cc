#include "millrace/model/ops/cpu/recurrent.h"

#include <ATen/ops/cat.h>
#include <ATen/ops/stack.h>

#include <algorithm>
#include <vector>

#include "millrace/model/kernels/kernel.h"
#include "millrace/model/ops/cpu/tensors.h"

namespace millrace::internal {
namespace {

const RnnKernel* kernel_of(const RnnArguments& rnn) {
  return rnn.mode == kLstmKernel.mode  ? &kLstmKernel
         : rnn.mode == kGruKernel.mode ? &kGruKernel
                                       : nullptr;
}

bool is_cpu_float_of(const at::Tensor& tensor, const std::vector<int64_t>& sizes) {
  return is_cpu_float(tensor) && tensor.sizes().equals(sizes);
}

bool are_states(const RnnArguments& rnn, at::TensorList tensors) {
  return std::ranges::all_of(tensors, [&rnn](const at::Tensor& each) {
    return is_cpu_float_of(each, {rnn.directions, rnn.input.size(1), rnn.hidden()});
  });
}

// Appends each part of the state, with the directions stacked.
void add_states(const std::vector<RnnDirection>& directions, Tensors& results) {
  for (std::size_t part = 0; part < directions.front().state.size(); ++part) {
    Tensors own;
    for (const RnnDirection& each : directions) {
      own.push_back(each.state[part]);
    }
    results.push_back(at::stack(own));
  }
}

Tensors cpu_rnn(const KernelCall& call) {
  Tensors results = cpu_rnn_with_activations(call);
  results.pop_back();
  return results;
}

const CpuKernel kCpuRnn("millrace::rnn", &accepts_rnn, &cpu_rnn);
const CpuKernel kCpuRnnBackward("millrace::rnn_backward", &accepts_rnn_backward,
                                [](const KernelCall& call) { return cpu_rnn_backward(call, {}); });

}  // namespace

RnnArguments::RnnArguments(const KernelCall& call)
    : context(call.context),
      mode(call.arguments[0].toStringRef()),
      input(call.tensor(1)),
      state(call.arguments[2].toTensorVector()),
      weights(call.arguments[3].toTensorVector()),
      weights_per_direction(call.arguments[4].toBool() ? 4 : 2),
      directions(call.arguments[5].toBool() ? 2 : 1) {}

// The arguments may come from a model folder, so every size is checked.
bool accepts_rnn(const KernelCall& call) {
  const RnnArguments rnn(call);
  const RnnKernel* kernel = kernel_of(rnn);
  if (!kernels::has_wide_vectors() || kernel == nullptr || !is_cpu_float(rnn.input, 3) ||
      std::ssize(rnn.state) != kernel->states || !is_cpu_float(rnn.state[0], 3) ||
      !are_states(rnn, rnn.state) ||
      std::ssize(rnn.weights) != rnn.directions * rnn.weights_per_direction) {
    return false;
  }
  const int64_t gates = kernel->gates * rnn.hidden();
  const std::vector<std::vector<int64_t>> sizes = {
      {gates, rnn.input.size(2)}, {gates, rnn.hidden()}, {gates}, {gates}};
  for (int64_t w = 0; w < std::ssize(rnn.weights); ++w) {
    if (!is_cpu_float_of(rnn.weights[w], sizes[w % rnn.weights_per_direction])) {
      return false;
    }
  }
  return true;
}

bool accepts_rnn_backward(const KernelCall& call) {
  const RnnArguments rnn(call);
  const Tensors given = call.arguments[6].toTensorVector();
  return accepts_rnn(call) && given.size() == 1 + rnn.state.size() &&
         is_cpu_float_of(given[0],
                         {rnn.input.size(0), rnn.input.size(1), rnn.directions * rnn.hidden()}) &&
         are_states(rnn, at::TensorList(given).slice(1));
}

Tensors cpu_rnn_with_activations(const KernelCall& call) {
  RnnArguments rnn(call);
  rnn.input = rnn.input.contiguous();
  const RnnKernel& kernel = *kernel_of(rnn);
  const at::Tensor activations =
      rnn.input.new_empty({rnn.directions, kernel.activation_elements(rnn)});
  std::vector<RnnDirection> directions;
  Tensors outputs;
  for (int64_t direction = 0; direction < rnn.directions; ++direction) {
    directions.push_back(kernel.forward(rnn, direction, activations[direction]));
    outputs.push_back(directions.back().sequence);
  }
  Tensors results = {at::cat(outputs, 2)};
  add_states(directions, results);
  results.push_back(activations);
  return results;
}

Tensors cpu_rnn_backward(const KernelCall& call, at::Tensor activations) {
  RnnArguments rnn(call);
  rnn.input = rnn.input.contiguous();
  if (!activations.defined()) {
    activations = cpu_rnn_with_activations(call).back();
  }
  Tensors given = call.arguments[6].toTensorVector();
  given[0] = given[0].contiguous();
  std::vector<RnnDirection> directions;
  for (int64_t direction = 0; direction < rnn.directions; ++direction) {
    directions.push_back(kernel_of(rnn)->backward(rnn, direction, activations[direction], given));
  }
  Tensors results = {directions.front().sequence};
  if (rnn.directions > 1) {
    results[0].add_(directions.back().sequence);
  }
  add_states(directions, results);
  for (const RnnDirection& each : directions) {
    results.insert(results.end(), each.weights.begin(), each.weights.end());
  }
  return results;
}

}  // namespace millrace::internal
