// Batch norm on the kernel that PyTorch would choose, such as cuDNN's, and without copies of its
// buffers.
#include <ATen/ops/_batch_norm_with_update.h>
#include <ATen/ops/batch_norm_backward.h>

#include <array>
#include <map>

#include "millrace/model/ir/node_arguments.h"
#include "millrace/model/ir/operator_table.h"
#include "millrace/model/ir/use_def.h"
#include "millrace/model/ops/sync_batch_norm.h"
#include "millrace/model/passes/lowered_layer.h"

namespace millrace::internal {
namespace {

at::Tensor in_layout_of(const at::Tensor& input, const at::Tensor& tensor) {
  return tensor.contiguous(input.suggest_memory_format());
}

Tensors in_place_batch_norm_kernel(const KernelCall& call) {
  const at::Tensor& input = call.tensor(0);
  if (batch_norm_spans_replicas(input)) {
    static const Kernel over_replicas = find_graph_operator("millrace::sync_batch_norm").kernel;
    Tensors results = over_replicas(call);
    results.emplace_back();
    return results;
  }
  at::Tensor running_mean = call.tensor(3);
  at::Tensor running_variance = call.tensor(4);
  const auto [output, mean, inverse, reserve] = at::_batch_norm_with_update(
      in_layout_of(input, input), call.tensor(1).contiguous(), call.tensor(2).contiguous(),
      running_mean, running_variance, call.arguments[6].toDouble(), call.arguments[7].toDouble());
  return {output, mean, inverse, running_mean, running_variance, reserve};
}

Tensors in_place_batch_norm_backward_kernel(const KernelCall& call) {
  const at::Tensor& input = call.tensor(1);
  if (batch_norm_spans_replicas(input)) {
    static const Kernel over_replicas =
        find_graph_operator("millrace::sync_batch_norm_backward").kernel;
    return over_replicas(call);
  }
  const auto [of_input, of_weight, of_bias] = at::batch_norm_backward(
      in_layout_of(input, call.tensor(0)), in_layout_of(input, input), call.tensor(2).contiguous(),
      {}, {}, call.tensor(5), call.tensor(6), /*update=*/true, call.arguments[8].toDouble(),
      call.arguments[9].to<std::array<bool, 3>>(), call.tensor(10));
  return {of_input, of_weight, of_bias};
}

// Like the operators of sync_batch_norm.h, with cuDNN's reserve space last.
const InternalOperator kInPlaceBatchNormOperator(
    "millrace::in_place_batch_norm(Tensor input, Tensor weight, Tensor bias, "
    "Tensor(a!) running_mean, Tensor(b!) running_var, bool training, float momentum, float eps) "
    "-> (Tensor, Tensor, Tensor, Tensor, Tensor, Tensor)",
    &in_place_batch_norm_kernel);
const InternalOperator kInPlaceBatchNormBackwardOperator(
    "millrace::in_place_batch_norm_backward(Tensor grad_out, Tensor input, Tensor weight, "
    "Tensor? running_mean, Tensor? running_var, Tensor save_mean, Tensor save_invstd, bool train, "
    "float eps, bool[3] output_mask, Tensor reserve) -> (Tensor, Tensor, Tensor)",
    &in_place_batch_norm_backward_kernel);

void use_in_place_batch_norm(GraphNode& node, const UseDefIndex& index, GraphValue reserve) {
  node.op = "millrace::in_place_batch_norm";
  node.outputs.push_back(reserve);
  for (const ValueUse& use : index.uses(node.outputs[1])) {
    if (use.is("millrace::sync_batch_norm_backward", 5)) {
      use.node->op = "millrace::in_place_batch_norm_backward";
      use.node->arguments.emplace_back(reserve);
    }
  }
}

}  // namespace

// Lets batch norm and counters overwrite the buffers that nothing else reads. Such a buffer's
// update may then be the buffer itself.
void update_buffers_in_place(LoweredLayer& layer) {
  const UseDefIndex index(layer, Casts::kTransparent);
  std::map<GraphValue, GraphValue> updates;  // where neither value has another use
  for (std::size_t b = 0; b < layer.buffer_updates.size(); ++b) {
    if (index.has_one_use(layer.buffers[b]) && index.has_one_use(layer.buffer_updates[b])) {
      updates[layer.buffers[b]] = layer.buffer_updates[b];
    }
  }
  for (GraphNode& node : layer.forward.nodes) {
    const auto buffer = [&](std::size_t i) { return index.source(node.arguments[i]); };
    const auto updates_buffer = [&](std::size_t i) {
      return i < node.outputs.size() && updates.contains(buffer(i)) &&
             updates.at(buffer(i)) == node.outputs[i];
    };
    if (node.op == "aten::add.Tensor" && updates_buffer(0)) {
      node.op = "aten::add_.Tensor";
      layer.overwritten_buffers.insert(buffer(0));
    } else if (node.op == "millrace::sync_batch_norm" && updates_buffer(3) && updates_buffer(4) &&
               !is_none(node.arguments[1]) && !is_none(node.arguments[2])) {
      use_in_place_batch_norm(node, index, layer.new_value());
      layer.overwritten_buffers.insert(buffer(3));
      layer.overwritten_buffers.insert(buffer(4));
    }
  }
}

}  // namespace millrace::internal
