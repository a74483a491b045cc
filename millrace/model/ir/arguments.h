// The arguments of a graph's operators: checked once against the operator's schema, and evaluated
// for every call.
#pragma once

#include <ATen/core/function_schema.h>

#include <functional>
#include <vector>

#include "millrace/model/ir/graph.h"
#include "millrace/model/layer.h"

namespace millrace::internal {

// The values in a layer's tensor of symbols, which must outlive the result. It may be undefined.
inline SymbolValues symbols_in(const at::Tensor& tensor) {
  return tensor.defined() ? SymbolValues(tensor.const_data_ptr<int64_t>(), tensor.numel())
                          : SymbolValues();
}

using CompiledArgument = std::function<c10::IValue(const Tensors& values, SymbolValues symbols)>;

// Throws Error(kBadFile) if `given` is not of the expected type.
CompiledArgument compile_argument(const GraphArgument& given, const c10::Argument& expected);
// Compiles all arguments of the node. Also throws Error(kBadFile) if their number is wrong.
std::vector<CompiledArgument> compile_arguments(const GraphNode& node,
                                                const c10::FunctionSchema& schema);

}  // namespace millrace::internal
