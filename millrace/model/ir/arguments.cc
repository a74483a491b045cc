#include "millrace/model/ir/arguments.h"

#include <ATen/ScalarOps.h>
#include <c10/util/accumulate.h>
#include <fmt/format.h>

#include <exception>
#include <optional>
#include <utility>

#include "millrace/model/ir/node_arguments.h"

namespace millrace::internal {
namespace {

CompiledArgument constant_argument(c10::IValue value) {
  return [value = std::move(value)](const Tensors&, SymbolValues) { return value; };
}

at::IntArrayRef read_dimensions(const Dimensions& wanted, const Tensors& values) {
  const at::IntArrayRef sizes = values[wanted.of.index].sizes();
  const auto [begin, end] = covered_dims(wanted, sizes.size());
  return sizes.slice(begin, end - begin);
}

using NumberConversion = c10::IValue (*)(const c10::Scalar&);

// Null if no number can stand for that type.
NumberConversion number_conversion(c10::TypeKind kind) {
  switch (kind) {
    case c10::TypeKind::IntType:
    case c10::TypeKind::SymIntType:
      return [](const c10::Scalar& number) { return c10::IValue(number.toLong()); };
    case c10::TypeKind::FloatType:
    case c10::TypeKind::SymFloatType:
      return [](const c10::Scalar& number) { return c10::IValue(number.toDouble()); };
    case c10::TypeKind::BoolType:
    case c10::TypeKind::SymBoolType:
      return [](const c10::Scalar& number) { return c10::IValue(number.toBool()); };
    case c10::TypeKind::NumberType:
      return [](const c10::Scalar& number) { return c10::IValue(number); };
    case c10::TypeKind::TensorType:  // takes part in type promotion as a Python number does
      return [](const c10::Scalar& number) {
        return c10::IValue(at::native::wrapped_scalar_tensor(number));
      };
    default:
      return nullptr;
  }
}

struct CompiledListItem {
  CompiledArgument one;  // null: all of `several`
  Dimensions several{};
};

struct ArgumentCompiler {
  const c10::Argument& expected;

  CompiledArgument compile(const GraphArgument& given, const c10::TypePtr& type) const {
    const c10::TypeKind kind = type->kind();
    const auto* constant = given.as<c10::IValue>();
    const auto* value = given.as<GraphValue>();
    const bool none = given == GraphArgument();
    if (kind == c10::TypeKind::OptionalType) {
      return none ? constant_argument({}) : compile(given, type->containedType(0));
    }
    if (kind == c10::TypeKind::ListType) {
      return compile_list(given, type->containedType(0));
    }
    if (kind == c10::TypeKind::TensorType && none) {
      return constant_argument(at::Tensor());
    }
    if (kind == c10::TypeKind::TensorType && value != nullptr) {
      return [index = value->index](const Tensors& values, SymbolValues) {
        return c10::IValue(values[index]);
      };
    }
    if (constant != nullptr && ((kind == c10::TypeKind::StringType && constant->isString()) ||
                                (kind == c10::TypeKind::DeviceObjType && constant->isDevice()))) {
      return constant_argument(*constant);
    }
    return compile_number(given, number_conversion(kind));
  }

  CompiledArgument compile_number(const GraphArgument& given, NumberConversion convert) const {
    if (convert == nullptr) {
      reject(given);
    }
    if (const auto* size = given.as<SizeExpression>()) {
      return [convert, expression = *size](const Tensors&, SymbolValues symbols) {
        return convert(expression.evaluate(symbols));
      };
    }
    if (const auto* sizes = given.as<Dimensions>(); sizes != nullptr && sizes->product) {
      return [convert, wanted = *sizes](const Tensors& values, SymbolValues) {
        return convert(c10::multiply_integers(read_dimensions(wanted, values)));
      };
    }
    const auto* constant = given.as<c10::IValue>();
    if (constant == nullptr || !constant->isScalar()) {
      reject(given);
    }
    try {
      return constant_argument(convert(constant->toScalar()));
    } catch (const std::exception&) {  // out of range, such as infinity for an integer
      reject(given);
    }
  }

  GraphList items_of(const GraphArgument& given) const {
    if (const auto* items = given.as<GraphList>()) {
      return *items;
    }
    const std::optional<int32_t> size = expected.N();  // int[2] stride = 1
    if (!size) {
      reject(given);
    }
    GraphList repeated(static_cast<std::size_t>(*size), given);
    return repeated;
  }

  CompiledArgument compile_list(const GraphArgument& given, const c10::TypePtr& element) const {
    const c10::TypePtr stored =
        element->kind() == c10::TypeKind::SymIntType ? c10::TypePtr(c10::IntType::get()) : element;
    const bool integers = stored->kind() == c10::TypeKind::IntType;
    std::vector<CompiledListItem> items;
    bool constant = true;
    for (const GraphArgument& item : items_of(given)) {
      const auto* sizes = item.as<Dimensions>();
      items.push_back(integers && sizes != nullptr && !sizes->product
                          ? CompiledListItem{nullptr, *sizes}
                          : CompiledListItem{compile(item, element)});
      constant = constant && item.as<c10::IValue>() != nullptr;
    }
    CompiledArgument make = [stored, items = std::move(items)](const Tensors& values,
                                                               SymbolValues symbols) {
      c10::impl::GenericList list(stored);
      list.reserve(items.size());
      for (const CompiledListItem& item : items) {
        if (item.one) {
          list.push_back(item.one(values, symbols));
          continue;
        }
        for (const int64_t size : read_dimensions(item.several, values)) {
          list.push_back(size);
        }
      }
      return c10::IValue(list);
    };
    if (constant) {
      return constant_argument(make({}, {}));
    }
    return make;
  }

  [[noreturn]] void reject(const GraphArgument& given) const {
    throw Error(ErrorCode::kBadFile,
                fmt::format("argument {}: expected {}, found {:.80}", expected.name(),
                            expected.real_type()->str(), to_string(given)));
  }
};

}  // namespace

CompiledArgument compile_argument(const GraphArgument& given, const c10::Argument& expected) {
  return ArgumentCompiler{expected}.compile(given, expected.type());
}

std::vector<CompiledArgument> compile_arguments(const GraphNode& node,
                                                const c10::FunctionSchema& schema) {
  const std::vector<c10::Argument>& expected = schema.arguments();
  if (node.arguments.size() != expected.size()) {
    throw Error(ErrorCode::kBadFile, fmt::format("{} takes {} arguments, found {}", node.op,
                                                 expected.size(), node.arguments.size()));
  }
  std::vector<CompiledArgument> compiled;
  for (std::size_t i = 0; i < expected.size(); ++i) {
    compiled.push_back(compile_argument(node.arguments[i], expected[i]));
  }
  return compiled;
}

}  // namespace millrace::internal
