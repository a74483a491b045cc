// Spares recurrent layers the second forward pass in millrace::rnn_backward.
#include <algorithm>
#include <utility>

#include "millrace/model/ir/operator_table.h"
#include "millrace/model/ir/use_def.h"
#include "millrace/model/ops/cpu/recurrent.h"
#include "millrace/model/ops/cpu/tensors.h"
#include "millrace/model/ops/operators.h"
#include "millrace/model/ops/tape.h"
#include "millrace/model/passes/lowered_layer.h"

namespace millrace::internal {
namespace {

RecurrentCall read_recurrent_call(const KernelCall& call) {
  return {call.arguments[0].toStringRef(),    call.tensor(1),
          call.arguments[2].toTensorVector(), call.arguments[3].toTensorVector(),
          call.arguments[4].toBool(),         call.arguments[5].toBool()};
}

Tensors taped_rnn_kernel(const KernelCall& given) {
  if (runs_own_kernels(given.context) && accepts_rnn(given)) {
    return cpu_rnn_with_activations(given);
  }
  const RecurrentCall call = read_recurrent_call(given);
  if (!given.context.backward_follows || given.context.device().is_cpu()) {
    Tensors results = call.forward();
    results.emplace_back();
    return results;
  }
  Tape tape = call.record();
  Tensors results = tape.outputs();
  results.push_back(tape_as_tensor(std::move(tape)));
  return results;
}

Tensors taped_rnn_backward_kernel(const KernelCall& given) {
  if (runs_own_kernels(given.context) && accepts_rnn_backward(given)) {
    return cpu_rnn_backward(given, tensor_or_undefined(given.arguments[7]));
  }
  const RecurrentCall call = read_recurrent_call(given);
  const Tensors gradients = given.arguments[6].toTensorVector();
  Tape* tape = tape_in(given.tensor(7));
  Tensors results = tape != nullptr && tape->was_recorded_on(call.operands())
                        ? tape->differentiate(gradients)
                        : call.record().differentiate(gradients);
  for (at::Tensor& result : results) {
    result = result.contiguous();
  }
  return results;
}

const InternalOperator kTapedRnnOperator(
    "millrace::taped_rnn(str mode, Tensor input, Tensor[] state, Tensor[] weights, "
    "bool has_biases, bool bidirectional) -> Tensor[]",
    &taped_rnn_kernel);
const InternalOperator kTapedRnnBackwardOperator(
    "millrace::taped_rnn_backward(str mode, Tensor input, Tensor[] state, Tensor[] weights, "
    "bool has_biases, bool bidirectional, Tensor[] gradients, Tensor tape) -> Tensor[]",
    &taped_rnn_backward_kernel);

bool has_same_operands(const GraphNode& forward, const GraphNode& backward) {
  return std::ranges::equal(forward.arguments,
                            c10::ArrayRef(backward.arguments).slice(0, forward.arguments.size()));
}

}  // namespace

// Makes the forward operator save its activations on the CPU. On a device it saves a Tape, if the
// backward pass follows with the same weights; a tape knows the operands that it was recorded on.
void use_taped_recurrence(LoweredLayer& layer) {
  const UseDefIndex index(layer, Casts::kTransparent);
  for (GraphNode& node : layer.forward.nodes) {
    if (node.op != "millrace::rnn") {
      continue;
    }
    GraphNode* backward = nullptr;  // the last: backward operators come in reverse order
    for (const ValueUse& use : index.uses(index.source(node.arguments[1]))) {
      if (use.is("millrace::rnn_backward", 1) && use.node->arguments[0] == node.arguments[0] &&
          (layer.target == Target::kDevice || has_same_operands(node, *use.node))) {
        backward = use.node;
      }
    }
    if (backward != nullptr) {
      node.op = "millrace::taped_rnn";
      node.outputs.push_back(layer.new_value());
      backward->op = "millrace::taped_rnn_backward";
      backward->arguments.emplace_back(node.outputs.back());
    }
  }
}

}  // namespace millrace::internal
