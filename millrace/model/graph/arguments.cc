#include "millrace/model/graph/arguments.h"

#include <ATen/ScalarOps.h>
#include <fmt/format.h>

#include <cstdlib>
#include <exception>
#include <map>
#include <optional>
#include <utility>

namespace millrace::internal {
namespace {

GraphArgument constant_argument(c10::IValue value) {
  return [value = std::move(value)](const Tensors&, SymbolValues) { return value; };
}

// The text of {"KEY": "text"}; empty for anything else.
std::string tagged_text(const Value& value, const char* key) {
  const Value* found = value.object.size() == 1 ? value.find(key) : nullptr;
  return found == nullptr ? "" : found->string;
}

std::optional<c10::Scalar> literal_number(const Value& value) {
  if (value.kind == Value::Kind::kBool) {
    return value.boolean;
  }
  if (value.kind == Value::Kind::kInteger) {
    return value.integer;
  }
  if (value.kind == Value::Kind::kFloat) {
    return value.number;
  }
  const std::string text = tagged_text(value, "float");
  if (text == "inf" || text == "-inf" || text == "nan") {
    return std::strtod(text.c_str(), nullptr);
  }
  return std::nullopt;
}

// A dtype, layout or memory format, which schemas pass as integers.
std::optional<c10::IValue> enumerator(const Value& value) {
  static const std::map<std::string, c10::MemoryFormat> formats = {
      {"contiguous_format", c10::MemoryFormat::Contiguous},
      {"preserve_format", c10::MemoryFormat::Preserve},
      {"channels_last", c10::MemoryFormat::ChannelsLast},
      {"channels_last_3d", c10::MemoryFormat::ChannelsLast3d}};
  if (const std::optional<at::ScalarType> dtype = find_dtype(tagged_text(value, "dtype"))) {
    return c10::IValue(*dtype);
  }
  if (tagged_text(value, "layout") == "strided") {
    return c10::IValue(c10::kStrided);
  }
  const auto format = formats.find(tagged_text(value, "memory_format"));
  return format == formats.end() ? std::nullopt : std::optional(c10::IValue(format->second));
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

struct ArgumentParser {
  const c10::Argument& argument;
  const std::vector<std::string>& symbols;
  const std::function<std::size_t(const std::string&)>& find_value;

  GraphArgument parse(const Value& value, const c10::TypePtr& type) const {
    const c10::TypeKind kind = type->kind();
    if (kind == c10::TypeKind::OptionalType) {
      return value.kind == Value::Kind::kNull ? constant_argument({})
                                              : parse(value, type->containedType(0));
    }
    if (kind == c10::TypeKind::ListType) {
      return parse_list(value, type->containedType(0));
    }
    const std::string name = tagged_text(value, "value");
    if (kind == c10::TypeKind::TensorType && !name.empty()) {
      return [index = find_value(name)](const Tensors& values, SymbolValues) {
        return c10::IValue(values[index]);
      };
    }
    if (kind == c10::TypeKind::TensorType && value.kind == Value::Kind::kNull) {
      return constant_argument(at::Tensor());
    }
    if (kind == c10::TypeKind::StringType && value.kind == Value::Kind::kString) {
      return constant_argument(value.string);
    }
    if (kind == c10::TypeKind::DeviceObjType && tagged_text(value, "device") == "cpu") {
      return constant_argument(c10::Device(c10::kCPU));
    }
    if (const auto named = enumerator(value); named && kind == c10::TypeKind::IntType) {
      return constant_argument(*named);
    }
    return parse_number(value, number_conversion(kind));
  }

  GraphArgument parse_number(const Value& value, NumberConversion convert) const {
    const std::optional<c10::Scalar> number = literal_number(value);
    const Value* size = value.find("size");
    if (convert == nullptr || (!number && size == nullptr)) {
      reject(value);
    }
    if (number) {
      try {
        return constant_argument(convert(*number));
      } catch (const std::exception&) {  // out of range, such as infinity for an integer
        reject(value);
      }
    }
    return [convert, expression = SizeExpression(*size, symbols)](
               const Tensors&, SymbolValues sizes) { return convert(expression.evaluate(sizes)); };
  }

  GraphArgument parse_list(const Value& value, const c10::TypePtr& element) const {
    std::vector<GraphArgument> items;
    if (value.kind == Value::Kind::kArray) {
      for (const Value& item : value.array) {
        items.push_back(parse(item, element));
      }
    } else if (const std::optional<int32_t> size = argument.N()) {  // int[2] stride = 1
      items.assign(static_cast<std::size_t>(*size), parse(value, element));
    } else {
      reject(value);
    }
    const c10::TypePtr stored =
        element->kind() == c10::TypeKind::SymIntType ? c10::TypePtr(c10::IntType::get()) : element;
    return [stored, items = std::move(items)](const Tensors& values, SymbolValues sizes) {
      c10::impl::GenericList list(stored);
      list.reserve(items.size());
      for (const GraphArgument& item : items) {
        list.push_back(item(values, sizes));
      }
      return c10::IValue(list);
    };
  }

  [[noreturn]] void reject(const Value& value) const {
    throw Error(ErrorCode::kBadFile,
                fmt::format("argument {}: expected {}, found {:.80}", argument.name(),
                            argument.real_type()->str(), to_json(value, -1)));
  }
};

}  // namespace

GraphArgument parse_argument(const Value& value, const c10::Argument& argument,
                             const std::vector<std::string>& symbols,
                             const std::function<std::size_t(const std::string&)>& find_value) {
  return ArgumentParser{argument, symbols, find_value}.parse(value, argument.type());
}

}  // namespace millrace::internal
