// The arguments of a graph's operators: parsed once against the operator's schema, and evaluated
// for every call.
#pragma once

#include <ATen/core/function_schema.h>
#include <ATen/core/ivalue.h>

#include <functional>
#include <string>
#include <vector>

#include "millrace/model/graph/size_expression.h"
#include "millrace/model/layer.h"

namespace millrace::internal {

using GraphArgument = std::function<c10::IValue(const Tensors& values, SymbolValues sizes)>;

// `find_value` gives the index among `values` of a tensor's name. Throws Error(kBadFile) if `value`
// is not of the argument's type.
GraphArgument parse_argument(const Value& value, const c10::Argument& argument,
                             const std::vector<std::string>& symbols,
                             const std::function<std::size_t(const std::string&)>& find_value);

}  // namespace millrace::internal
