#include "millrace/model/cpu/widening.h"

#include <algorithm>
#include <map>
#include <string>

#include "millrace/model/cpu/matmul.h"
#include "millrace/model/device.h"
#include "millrace/model/graph/compiled_graph.h"
#include "millrace/model/parameter_store.h"

namespace millrace::internal {
namespace {

constexpr int64_t kWidenedBlockElements = int64_t{1} << 23;

bool is_emulated_dtype(at::ScalarType dtype) {
  if (dtype != at::kBFloat16 && dtype != at::kHalf) {
    return false;
  }
  static const bool has_bfloat16 = cpu_computes_in(Precision::kBf16);
  static const bool has_float16 = cpu_computes_in(Precision::kFp16);
  return !(dtype == at::kHalf ? has_float16 : has_bfloat16);
}

// The leading results that have the operands' dtype; 0 for an operator that is not widened.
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

// Widens some columns of `right` at a time, because a vocabulary projection can take gigabytes.
at::Tensor product_in_widened_blocks(const LayerContext& context, const at::Tensor& left,
                                     const at::Tensor& right) {
  const at::Tensor wide = left.to(at::kFloat);
  const int64_t step = std::max<int64_t>(kWidenedBlockElements / right.size(0), 256);
  at::Tensor out = new_matrix(left.size(0), right.size(1), left);
  for (int64_t first = 0; first < right.size(1); first += step) {
    const at::Tensor block = right.slice(1, first, first + step).to(at::kFloat);
    out.slice(1, first, first + step).copy_(matrix_product(context, wide, block));
  }
  return out;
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

bool run_widened(const GraphOperator& op, const KernelCall& call) {
  torch::jit::Stack& stack = call.arguments;
  if (stack.empty() || !stack[0].isTensor() || !is_emulated_dtype(call.tensor(0).scalar_type())) {
    return false;
  }
  // Mixed precision asks for libtorch's 16-bit kernels.
  const ParameterStore* store = call.context.store;
  const bool is_mixed = store != nullptr && store->precision() != Precision::kFull;
  const std::size_t num_rounded = num_rounded_results(op);
  if (num_rounded == 0 || is_mixed || !runs_own_kernels(call.context)) {
    return false;
  }
  if (op.schema().name() == "aten::mm" && call.tensor(1).numel() > kWidenedBlockElements) {
    stack = {product_in_widened_blocks(call.context, call.tensor(0), call.tensor(1))};
    return true;
  }
  const at::ScalarType dtype = call.tensor(0).scalar_type();
  cast_arguments(stack, stack.size(), at::kFloat);
  if (op.cpu_kernel != nullptr && op.cpu_accepts(call)) {
    const Tensors results = op.run_cpu_kernel(call);
    stack.assign(results.begin(), results.end());
  } else {
    op.dispatch(stack);
  }
  cast_arguments(stack, num_rounded, dtype);
  return true;
}

}  // namespace millrace::internal
