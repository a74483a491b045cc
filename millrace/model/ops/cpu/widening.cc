#include "millrace/model/ops/cpu/widening.h"

#include <ATen/Context.h>
#include <ATen/core/dispatch/Dispatcher.h>

#include <map>
#include <string>

#include "millrace/model/compact_tensor.h"
#include "millrace/model/device.h"
#include "millrace/model/parameter_store.h"

namespace millrace::internal {
namespace {

// False if ONEDNN_MAX_CPU_ISA hides the instructions that `query` asks for.
bool onednn_allows([[maybe_unused]] const char* query) {
#if defined(__x86_64__)
  if (const auto op = c10::Dispatcher::singleton().findSchema({query, ""})) {
    torch::jit::Stack stack;
    op->callBoxed(stack);
    return stack.front().toBool();
  }
#endif
  return true;
}

// Counts the leading results that have the operands' dtype; 0 for an operator that is not widened.
std::size_t num_rounded_results(const GraphOperator& op) {
  static const std::map<std::string, std::size_t> counts = {
      {"aten::mm", 1},
      {"aten::addmm", 1},
      {"aten::bmm", 1},
      {"aten::baddbmm", 1},
      {"aten::_grouped_mm", 1},
      {"aten::convolution", 1},
      {"aten::convolution_backward", 3},
      {"millrace::attention", 1},
      {"millrace::attention_backward", 4},
      {"aten::_scaled_dot_product_flash_attention_for_cpu", 1},
      {"aten::_scaled_dot_product_flash_attention_for_cpu_backward", 3}};
  const auto found = counts.find(op.schema().name());
  return found == counts.end() || !op.schema().overload_name().empty() ? 0 : found->second;
}

// Returns the right factor of aten::mm or aten::addmm; null for other operators.
c10::IValue* right_factor(const GraphOperator& op, torch::jit::Stack& stack) {
  const c10::FunctionSchema& schema = op.schema();
  if (!schema.overload_name().empty()) {
    return nullptr;
  }
  return schema.name() == "aten::mm"      ? &stack[1]
         : schema.name() == "aten::addmm" ? &stack[2]
                                          : nullptr;
}

bool should_widen(const GraphOperator& op, const KernelCall& call) {
  // Mixed precision asks for libtorch's 16-bit kernels.
  const ParameterStore* store = call.context.store;
  const bool is_mixed = store != nullptr && store->precision() != Precision::kFull;
  const at::ScalarType dtype = call.tensor(0).scalar_type();
  // Millrace's attention skips masked keys and dead queries. Only AMX makes up for computing them.
  const auto is_own_attention = [&] {
    return is_16_bit_float(dtype) && op.schema().name().starts_with("millrace::attention") &&
           !kernels::has_matrix_unit();
  };
  return !is_mixed && (is_emulated_dtype(dtype) || is_own_attention()) &&
         num_rounded_results(op) > 0;
}

// libtorch has no product of these dtypes. They come from use_compact_weights().
bool is_compact_factor(at::ScalarType right, at::ScalarType left) {
  return is_16_bit_float(right) && left == at::kFloat;
}

void cast_arguments(torch::jit::Stack& stack, std::size_t count, at::ScalarType dtype) {
  for (std::size_t i = 0; i < count; ++i) {
    if (stack[i].isTensor() && stack[i].toTensor().defined() &&
        stack[i].toTensor().is_floating_point()) {
      stack[i] = stack[i].toTensor().to(dtype);
    }
  }
}

}  // namespace

bool is_emulated_dtype(at::ScalarType dtype) {
  if (!is_16_bit_float(dtype)) {
    return false;
  }
  static const bool has_bfloat16 =
      cpu_computes_in(Precision::kBf16) && onednn_allows("mkldnn::_is_mkldnn_bf16_supported");
  static const bool has_float16 =
      cpu_computes_in(Precision::kFp16) && onednn_allows("mkldnn::_is_mkldnn_fp16_supported");
  // libtorch's fast 16-bit kernels are oneDNN's, which torch.backends.mkldnn can turn off.
  return !at::globalContext().userEnabledMkldnn() ||
         !(dtype == at::kHalf ? has_float16 : has_bfloat16);
}

bool run_widened(const GraphOperator& op, const KernelCall& call) {
  torch::jit::Stack& stack = call.arguments;
  if (stack.empty() || !stack[0].isTensor() || !runs_own_kernels(call.context)) {
    return false;
  }
  const at::ScalarType dtype = call.tensor(0).scalar_type();
  c10::IValue* right = right_factor(op, stack);
  if (!should_widen(op, call) &&
      (right == nullptr || !is_compact_factor(right->toTensor().scalar_type(), dtype))) {
    return false;
  }
  cast_arguments(stack,
                 right == nullptr ? stack.size() : static_cast<std::size_t>(right - stack.data()),
                 at::kFloat);
  if (right != nullptr && !op.cpu_accepts(call)) {
    *right = right->toTensor().to(at::kFloat);
  }
  if (op.cpu_kernel != nullptr && op.cpu_accepts(call)) {
    const Tensors results = op.run_cpu_kernel(call);
    stack.assign(results.begin(), results.end());
  } else {
    op.dispatch(stack);
  }
  cast_arguments(stack, num_rounded_results(op), dtype);
  return true;
}

}  // namespace millrace::internal
