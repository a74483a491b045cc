#include "millrace/hosts/remote/eager_operator.h"

#include <ATen/core/LegacyTypeDispatch.h>
#include <c10/core/DeviceGuard.h>

#include <algorithm>
#include <utility>

#include "millrace/model/device.h"
#include "millrace/model/ir/arguments.h"
#include "millrace/model/ir/operator_table.h"

namespace millrace::remote {
namespace {

// Returns the results that are no arguments, with lists flattened.
Tensors call_on(const RunOperator& command, const Tensors& inputs, at::Device device) {
  const GraphOperator op = find_graph_operator(command.node.op);
  torch::jit::Stack stack;
  for (const auto& argument : internal::compile_arguments(command.node, op.schema())) {
    stack.push_back(argument(inputs, {}));
    if (stack.back().isDevice()) {
      stack.back() = device;
    }
  }
  op.dispatch(stack);
  Tensors results;
  for (std::size_t i = 0; i < stack.size(); ++i) {
    const c10::AliasInfo* alias = op.schema().returns().at(i).alias_info();
    if (alias != nullptr && alias->isWrite()) {
      continue;
    }
    if (stack[i].isTensorList()) {
      const Tensors items = stack[i].toTensorVector();
      results.insert(results.end(), items.begin(), items.end());
    } else {
      results.push_back(stack[i].isTensor() ? stack[i].toTensor() : at::Tensor());
    }
  }
  return results;
}

// For an operator that the device lacks, such as the CPU's attention. Any input may be written.
Tensors call_on_host_copies(const RunOperator& command, const Tensors& inputs, at::Device device) {
  Tensors copies(inputs.size());
  std::ranges::transform(inputs, copies.begin(), on_host);
  Tensors results = call_on(command, copies, at::kCPU);
  const bool writes = find_graph_operator(command.node.op).schema().is_mutable();
  for (std::size_t i = 0; writes && i < inputs.size(); ++i) {
    if (!copies[i].equal(on_host(inputs[i]))) {
      inputs[i].copy_(copies[i]);
    }
  }
  for (at::Tensor& result : results) {
    move_to(result, device);
  }
  return results;
}

Tensors call_on_device_or_host(const RunOperator& command, const Tensors& inputs,
                               at::Device device) {
  try {
    return call_on(command, inputs, device);
  } catch (const c10::NotImplementedError&) {
    if (device.is_cpu()) {
      throw;
    }
    return call_on_host_copies(command, inputs, device);
  }
}

}  // namespace

Value run_eager_operator(const RunOperator& command, at::Device device, TensorStore& store) {
  const at::AutoDispatchBelowADInplaceOrView without_autograd;
  const c10::DeviceGuard on_its_device(device);
  Tensors inputs;
  for (const TensorRef& ref : command.inputs) {
    inputs.push_back(store.view(ref));
  }
  Tensors results = call_on_device_or_host(command, inputs, device);
  if (!command.outputs) {
    Value refs = Value::list();
    for (at::Tensor& result : results) {
      refs.push(store.add(std::move(result)));
    }
    return refs;
  }
  if (results.size() != command.outputs->size()) {
    throw Error(ErrorCode::kInternal, command.node.op + " has an unexpected number of results");
  }
  for (std::size_t i = 0; i < results.size(); ++i) {
    if (const std::optional<TensorRef>& wanted = (*command.outputs)[i];
        wanted && results[i].defined()) {
      store.put(*wanted, std::move(results[i]));
    }
  }
  return {};
}

}  // namespace millrace::remote
