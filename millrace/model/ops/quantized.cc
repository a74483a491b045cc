// The operators on quantized matrices (docs/model-folder.md). Graphs, Python and the workers of
// other hosts all call these.
#include "millrace/model/ops/quantized.h"

#include <ATen/ops/addmm.h>
#include <ATen/ops/mm.h>
#include <torch/library.h>

#include <string>

#include "millrace/model/compact_tensor.h"
#include "millrace/model/ir/operator_table.h"
#include "millrace/model/ops/cpu/matmul.h"
#include "millrace/model/ops/cpu/tensors.h"
#include "millrace/model/ops/cpu/widening.h"

namespace millrace::internal {
namespace {

// Whether to multiply in the dtype of `left`, and not in float32. For 16 bits that pays if the CPU
// has instructions for them, and if there are enough rows to hide a second pass over the weights.
bool multiplies_in_own_dtype(const at::Tensor& left, const QuantizedMatrix& right) {
  constexpr int64_t kLeastRows = 32;
  const at::ScalarType dtype = left.scalar_type();
  return !is_16_bit_float(dtype) ||
         (right.is_rounded_to(dtype) && !is_emulated_dtype(dtype) && left.size(0) >= kLeastRows);
}

// Like aten::bmm. A stack that only repeats one matrix, as aten::matmul makes it, is decoded once.
at::Tensor batched_quantized_product(const LayerContext& context, const at::Tensor& left,
                                     const QuantizedMatrix& right) {
  TORCH_CHECK(left.dim() == 3 && left.size(0) == right.codes().size(0),
              "expected one matrix for each of the ", right.codes().size(0), " quantized ones");
  if (left.size(0) > 0 && right.codes().stride(0) == 0) {
    return quantized_product(context, left.flatten(0, 1), right.select(0))
        .view({left.size(0), left.size(1), right.columns()});
  }
  at::Tensor result = left.new_empty({left.size(0), left.size(1), right.columns()});
  for (int64_t n = 0; n < left.size(0); ++n) {
    result.select(0, n).copy_(quantized_product(context, left.select(0, n), right.select(n)));
  }
  return result;
}

// Like aten::_grouped_mm. Only the matrices of groups with rows are decoded.
at::Tensor grouped_quantized_product(const LayerContext& context, const at::Tensor& left,
                                     const QuantizedMatrix& right, const at::Tensor& offsets) {
  TORCH_CHECK(left.dim() == 2 && offsets.dim() == 1 && offsets.size(0) == right.codes().size(0),
              "expected a matrix, and one offset for each quantized matrix");
  const at::Tensor ends = offsets.cpu().to(at::kLong).contiguous();
  at::Tensor result = left.new_zeros({left.size(0), right.columns()});
  int64_t begin = 0;
  for (int64_t g = 0; g < ends.size(0); ++g) {
    const int64_t end = ends.const_data_ptr<int64_t>()[g];
    TORCH_CHECK(begin <= end && end <= left.size(0), "expected ascending offsets within the rows");
    if (begin < end) {
      result.slice(0, begin, end)
          .copy_(quantized_product(context, left.slice(0, begin, end), right.select(g)));
    }
    begin = end;
  }
  return result;
}

at::Tensor run_quantized_mm(const LayerContext& context, c10::ArrayRef<c10::IValue> arguments) {
  const QuantizedMatrix right =
      read_quantized_arguments(arguments[0].toTensor(), arguments.slice(1));
  const at::Tensor& left = arguments[6].toTensor();
  const at::Tensor addend = tensor_or_undefined(arguments[7]);
  const at::Tensor offsets = tensor_or_undefined(arguments[8]);
  if (right.codes().dim() == 2 && !offsets.defined()) {
    return quantized_product(context, left, right, addend);
  }
  TORCH_CHECK(right.codes().dim() == 3 && !addend.defined(),
              "expected a quantized matrix, or a stack of them without an addend");
  return offsets.defined() ? grouped_quantized_product(context, left, right, offsets)
                           : batched_quantized_product(context, left, right);
}

void dispatch_quantized_mm(const c10::OperatorHandle& op, torch::jit::Stack* stack) {
  const std::size_t count = op.schema().arguments().size();
  at::Tensor result = run_quantized_mm({}, torch::jit::last(*stack, count));
  torch::jit::drop(*stack, count);
  stack->emplace_back(std::move(result));
}

// In a graph, the product follows the layer's choice of kernels.
const CpuKernel kCpuQuantizedMm(
    "millrace::quantized_mm", [](const KernelCall& call) { return call.tensor(0).is_cpu(); },
    [](const KernelCall& call) { return Tensors{run_quantized_mm(call.context, call.arguments)}; });

at::Tensor dequantize_codes(const at::Tensor& codes, const std::string& format, int64_t columns,
                            std::optional<at::ScalarType> rounding,
                            std::optional<at::ScalarType> second_rounding, at::ScalarType dtype) {
  return QuantizedMatrix(codes, format, columns, {rounding, second_rounding}).decode(dtype);
}

}  // namespace

at::Tensor quantized_product(const LayerContext& context, const at::Tensor& left,
                             const QuantizedMatrix& right, const at::Tensor& addend) {
  TORCH_CHECK(left.is_floating_point() && left.dim() == 2 && right.codes().dim() == 2 &&
                  left.size(1) == right.rows(),
              "mat1 and mat2 shapes cannot be multiplied (", left.sizes(), " and [", right.rows(),
              ", ", right.columns(), "])");
  TORCH_CHECK(left.device() == right.codes().device() &&
                  (!addend.defined() || addend.device() == left.device()),
              "expected all tensors to be on the same device, found ", left.device(), " and ",
              right.codes().device());
  const at::ScalarType dtype = left.scalar_type();
  if (!left.is_cpu() || left.numel() == 0 || right.columns() == 0) {
    const at::Tensor values = right.decode(dtype);
    return addend.defined() ? at::addmm(addend, left, values) : at::mm(left, values);
  }
  const bool widens = is_16_bit_float(dtype) && multiplies_in_integers(context, right.compact());
  const at::ScalarType inner = !widens && multiplies_in_own_dtype(left, right) ? dtype : at::kFloat;
  at::Tensor terms = addend.defined() ? addend.to(inner) : addend;
  if (terms.defined()) {
    const bool is_bias = terms.sizes().equals({right.columns()});
    terms = (is_bias ? terms : terms.expand({left.size(0), right.columns()})).contiguous();
  }
  return compact_product(context, left.to(inner).resolve_neg(), right.compact(), right.columns(),
                         terms)
      .to(dtype);
}

QuantizedMatrix read_quantized_arguments(const at::Tensor& codes,
                                         c10::ArrayRef<c10::IValue> arguments) {
  return {codes,
          arguments[0].toStringRef(),
          arguments[1].toInt(),
          {arguments[2].toOptional<at::ScalarType>(), arguments[3].toOptional<at::ScalarType>()},
          arguments[4].toBool()};
}

TORCH_LIBRARY_FRAGMENT(millrace, library) {
  library.def(
      "dequantize(Tensor codes, str format, int columns, ScalarType? rounding, "
      "ScalarType? second_rounding, ScalarType dtype) -> Tensor");
  library.def(
      "quantized_mm(Tensor codes, str format, int columns, ScalarType? rounding, "
      "ScalarType? second_rounding, bool transposed, Tensor input, Tensor? addend=None, "
      "Tensor? offs=None) -> Tensor");
}

TORCH_LIBRARY_IMPL(millrace, CompositeExplicitAutograd, library) {
  library.impl("dequantize", &dequantize_codes);
  library.impl("quantized_mm", torch::CppFunction::makeFromBoxedFunction<&dispatch_quantized_mm>());
}

}  // namespace millrace::internal
