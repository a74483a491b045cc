// The arguments of a graph's operators: checked once against the operator's schema, and evaluated
// for every call.
#pragma once

#include <ATen/core/function_schema.h>

#include <functional>

#include "millrace/model/ir/graph.h"
#include "millrace/model/layer.h"

namespace millrace::internal {

using CompiledArgument = std::function<c10::IValue(const Tensors& values, SymbolValues symbols)>;

// Throws Error(kBadFile) if `given` is not of the expected type.
CompiledArgument compile_argument(const GraphArgument& given, const c10::Argument& expected);

}  // namespace millrace::internal
