#include "millrace/model/ir/operator_table.h"

#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/record_function.h>
#include <fmt/format.h>
#include <torch/csrc/jit/frontend/function_schema_parser.h>

#include <algorithm>
#include <cstring>
#include <map>
#include <optional>
#include <utility>

#include "millrace/base/text.h"

namespace millrace {
namespace {

// By name. Written only while the library loads.
std::map<std::string, std::pair<const char*, Kernel>>& internal_operators() {
  static std::map<std::string, std::pair<const char*, Kernel>> operators;
  return operators;
}

// The kernels that replace operators of the dispatcher, by name. Written at the same time.
std::map<std::string, GraphOperator>& replacements() {
  static std::map<std::string, GraphOperator> operators;
  return operators;
}

Tensors all_reduce_kernel(const KernelCall& call) {
  const at::Tensor& own = call.tensor(0);
  return {call.peers().sum(is_exclusive(own) ? std::move(call.arguments[0]).toTensor()
                                             : own.clone(at::MemoryFormat::Contiguous))};
}

Tensors all_gather_kernel(const KernelCall& call) {
  return {call.peers().gather(call.tensor(0), call.integer(1))};
}

// Makes the operands of a narrow, strided 1x1 convolution_backward channels-first. For
// channels-last ones, oneDNN writes past its workspace.
void avoid_workspace_overflow(torch::jit::Stack& stack) {
  constexpr int64_t kChannelBlock = 16;  // of its widest kernel
  const at::Tensor& weight = stack[2].toTensor();
  const auto is_one = [](int64_t size) { return size == 1; };
  if (!weight.is_cpu() || weight.dim() < 4 || weight.size(1) >= kChannelBlock ||
      !std::ranges::all_of(weight.sizes().slice(2), is_one) ||
      std::ranges::all_of(stack[4].toIntVector(), is_one)) {
    return;
  }
  for (c10::IValue* operand : {&stack[1], &stack[2]}) {
    if (operand->toTensor().suggest_memory_format() != at::MemoryFormat::Contiguous) {
      *operand = operand->toTensor().clone(at::MemoryFormat::Contiguous);
    }
  }
}

const InternalOperator kAllReduceOperator("millrace::all_reduce(Tensor self) -> Tensor",
                                          &all_reduce_kernel);
const InternalOperator kAllGatherOperator("millrace::all_gather(Tensor self, int dim) -> Tensor",
                                          &all_gather_kernel);

}  // namespace

LayerPeers& KernelCall::peers() const {
  MILLRACE_CHECK(context.peers != nullptr,
                 "no tensor-parallel group for a shard of layer " + layer);
  return *context.peers;
}

InternalOperator::InternalOperator(const char* schema, Kernel kernel) {
  internal_operators()[std::string(schema, std::strcspn(schema, "("))] = {schema, kernel};
}

DeviceKernel::DeviceKernel(const char* name, Kernel kernel) {
  replacements()[name].device_kernel = kernel;
}

CpuKernel::CpuKernel(const char* name, KernelPredicate accepts, Kernel kernel) {
  replacements()[name].cpu_accepts = accepts;
  replacements()[name].cpu_kernel = kernel;
}

const c10::FunctionSchema& GraphOperator::schema() const {
  return handle == nullptr ? *kernel_schema : handle->schema();
}

bool GraphOperator::is_random() const {
  // The fused attention kernel has the tag, but rejects dropout.
  return handle != nullptr && handle->hasTag(at::Tag::nondeterministic_seeded) &&
         !schema().name().starts_with("aten::_scaled_dot_product_flash_attention_for_cpu");
}

Tensors GraphOperator::run_cpu_kernel(const KernelCall& call) const {
  at::RecordFunction record(at::RecordScope::FUNCTION);
  if (!record.isActive()) {
    return cpu_kernel(call);
  }
  record.setDebugHandle(kCpuKernelDebugHandle);
  record.before(std::cref(schema()), &call.arguments);
  Tensors results = cpu_kernel(call);
  record.setOutputs(std::vector<c10::IValue>(results.begin(), results.end()));
  return results;
}

void GraphOperator::dispatch(torch::jit::Stack& stack) const {
  if (handle->operator_name().name == "aten::convolution_backward") {
    avoid_workspace_overflow(stack);
  }
  handle->callBoxed(stack);
}

GraphOperator find_graph_operator(const std::string& name) {
  if (const auto own = internal_operators().find(name); own != internal_operators().end()) {
    const auto& [schema, kernel] = own->second;
    return {kernel, std::make_shared<c10::FunctionSchema>(torch::jit::parseSchema(schema))};
  }
  const std::size_t dot = name.find('.');
  const std::string overload = dot == std::string::npos ? "" : name.substr(dot + 1);
  const std::optional<c10::OperatorHandle> op = c10::Dispatcher::singleton().findSchema(
      {name.substr(0, dot), overload == "default" ? "" : overload});
  if (!op) {
    throw Error(
        ErrorCode::kBadFile,
        fmt::format("this libtorch has no operator {}; convert the model again", in_quotes(name)));
  }
  const auto replaced = replacements().find(c10::toString(op->operator_name()));
  GraphOperator found = replaced == replacements().end() ? GraphOperator() : replaced->second;
  found.handle = std::make_shared<c10::OperatorHandle>(*op);
  return found;
}

bool is_exclusive_dense(const at::Tensor& tensor) {
  // Storage that is not resizable wraps memory that someone else owns.
  return tensor.defined() && tensor.use_count() == 1 && tensor.has_storage() &&
         tensor.storage().use_count() == 1 && tensor.storage().resizable() &&
         tensor.is_non_overlapping_and_dense();
}

bool is_exclusive(const at::Tensor& tensor) {
  return is_exclusive_dense(tensor) && tensor.is_contiguous();
}

}  // namespace millrace
