#include "millrace/model/convert/graph_reader.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <cstdlib>
#include <optional>
#include <utility>

#include "millrace/base/text.h"
#include "millrace/model/ir/arguments.h"
#include "millrace/model/ir/operator_table.h"

namespace millrace::internal {
namespace {

// The name of a manifest that the converter hands over in memory. That of a file ends in ".json".
constexpr const char* kManifestInMemory = "the converted model";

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

// {"complex": [REAL, IMAGINARY]}
std::optional<c10::Scalar> literal_complex(const Value& value) {
  const Value* parts = value.find("complex");
  if (parts == nullptr || parts->array.size() != 2) {
    return std::nullopt;
  }
  const std::optional<c10::Scalar> real = literal_number(parts->array[0]);
  const std::optional<c10::Scalar> imaginary = literal_number(parts->array[1]);
  if (!real || !imaginary) {
    return std::nullopt;
  }
  return c10::complex<double>(real->toDouble(), imaginary->toDouble());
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

// {"size_of": [NAME, BEGIN, END]}
std::optional<Dimensions> read_size_of(const Value& value, const GraphScope& scope) {
  const Value* found = value.find("size_of");
  if (found == nullptr || found->array.size() != 3 ||
      found->array[1].kind != Value::Kind::kInteger ||
      found->array[2].kind != Value::Kind::kInteger) {
    return std::nullopt;
  }
  const std::vector<Value>& parts = found->array;
  return product_of(scope.find(parts[0].string), parts[1].integer, parts[2].integer);
}

GraphArgument read_argument(const Value& value, const GraphScope& scope) {
  if (value.kind == Value::Kind::kNull) {
    return {};
  }
  if (value.kind == Value::Kind::kString) {
    return GraphArgument(c10::IValue(value.string));
  }
  if (value.kind == Value::Kind::kArray) {
    GraphList items;
    for (const Value& item : value.array) {
      items.push_back(read_argument(item, scope));
    }
    return items;
  }
  if (const std::optional<c10::Scalar> number = literal_number(value)) {
    return GraphArgument(c10::IValue(*number));
  }
  if (const std::optional<c10::Scalar> number = literal_complex(value)) {
    return GraphArgument(c10::IValue(*number));
  }
  if (const std::optional<c10::IValue> named = enumerator(value)) {
    return GraphArgument(*named);
  }
  if (const std::string name = tagged_text(value, "value"); !name.empty()) {
    return scope.find(name);
  }
  if (tagged_text(value, "device") == "cpu") {
    return GraphArgument(c10::IValue(c10::Device(c10::kCPU)));
  }
  if (const Value* size = value.find("size")) {
    return SizeExpression(*size, scope.symbols);
  }
  if (const std::optional<Dimensions> size = read_size_of(value, scope)) {
    return *size;
  }
  throw Error(ErrorCode::kBadFile,
              fmt::format("expected an argument, found {:.80}", to_json(value, -1)));
}

bool is_tensor_result(const c10::Argument& result) {
  const c10::TypePtr& type = result.type();
  const bool list = type->kind() == c10::TypeKind::ListType;
  return (list ? type->containedType(0) : type)->kind() == c10::TypeKind::TensorType;
}

bool is_written_tensor(const c10::Argument& argument) {
  return argument.alias_info() != nullptr && argument.alias_info()->isWrite() &&
         is_tensor_result(argument);
}

// Why neither a file nor another process may name the operator; empty if they may. An extension's
// operator can run any code.
std::string why_no_tensor_operator(const GraphOperator& op, bool allows_extensions) {
  if (op.kernel != nullptr) {
    return "is internal";
  }
  const c10::FunctionSchema& schema = op.schema();
  const std::string& name = schema.name();
  const bool computes = schema.returns().empty()
                            ? name.starts_with("aten::_assert") ||
                                  std::ranges::any_of(schema.arguments(), is_written_tensor)
                            : std::ranges::any_of(schema.returns(), is_tensor_result);
  const bool builtin = name.starts_with("aten::") || name.starts_with("millrace::");
  if (!(builtin || allows_extensions) || !computes || name == "aten::from_file") {
    return "is not a tensor operator";
  }
  return name == "aten::_efficientzerotensor" ? "returns a tensor without memory" : "";
}

// Why a model may not call the operator; empty if it may.
std::string why_forbidden(const GraphOperator& op, bool in_memory) {
  if (std::string reason = why_no_tensor_operator(op, in_memory); !reason.empty()) {
    return reason;
  }
  if (op.schema().is_mutable()) {
    return "modifies an argument";
  }
  return op.is_random() ? "draws from PyTorch's random generator" : "";
}

const std::vector<Value>& required_list(Reader& reader, const char* key) {
  const Value* list = reader.raw(key);
  if (list == nullptr || list->kind != Value::Kind::kArray) {
    throw reader.error(key, "expected a list");
  }
  return list->array;
}

// Runs `parse`, and gives its error the place of `key`.
template <typename Parse>
auto parse_at(const Reader& reader, const char* key, const Parse& parse) {
  try {
    return parse();
  } catch (const Error& error) {
    throw error.file() ? error : reader.error(key, error.message());
  }
}

// The list "outputs", in which `value_of` resolves each name.
template <typename Resolve>
GraphValues read_outputs(Reader& reader, const Resolve& value_of) {
  return parse_at(reader, "outputs", [&] {
    GraphValues values;
    for (const Value& name : required_list(reader, "outputs")) {
      values.push_back(name.kind == Value::Kind::kNull ? GraphValue() : value_of(name.string));
    }
    return values;
  });
}

// Reads "op" and "args". `why_not` gives a reason to reject the operator, or none.
template <typename Policy>
GraphNode read_call(Reader& reader, const GraphScope& scope, const char* caller,
                    const Policy& why_not) {
  const std::string name = reader.text("op");
  const GraphOperator op = parse_at(reader, "op", [&] { return find_graph_operator(name); });
  if (const std::string reason = why_not(op); !reason.empty()) {
    throw reader.error("op", fmt::format("{} {}, so {} may not call it", name, reason, caller));
  }
  return parse_at(reader, "args", [&] {
    GraphList arguments;
    for (const Value& argument : required_list(reader, "args")) {
      arguments.push_back(read_argument(argument, scope));
    }
    GraphNode made =
        make_node(c10::toString(op.schema().operator_name()), std::move(arguments), {});
    compile_arguments(made, op.schema());  // checks the types
    return made;
  });
}

GraphNode read_node(Reader& reader, GraphScope& scope) {
  const bool in_memory = reader.file() == kManifestInMemory;
  GraphNode node = read_call(reader, scope, "a model", [in_memory](const GraphOperator& op) {
    return why_forbidden(op, in_memory);
  });
  node.outputs = read_outputs(reader, [&](const std::string& output) { return scope.add(output); });
  if (!reader.boolean("autocast", true)) {
    scope.without_autocast.insert(node.outputs.begin(), node.outputs.end());
    scope.without_autocast.erase(GraphValue());
  }
  reader.finish();
  return node;
}

}  // namespace

GraphValue GraphScope::add(const std::string& name) {
  const auto [place, added] = values.emplace(name, GraphValue{values.size()});
  if (!added) {
    throw Error(ErrorCode::kBadFile, fmt::format("two values are called {}", in_quotes(name)));
  }
  return place->second;
}

GraphValue GraphScope::find(const std::string& name) const {
  const auto found = values.find(name);
  if (found == values.end()) {
    throw Error(ErrorCode::kBadFile, fmt::format("no value {} is defined here", in_quotes(name)));
  }
  return found->second;
}

Graph read_graph(Reader reader, GraphScope& scope) {
  Graph graph;
  for (Reader& node : reader.objects("nodes")) {
    graph.nodes.push_back(read_node(node, scope));
  }
  graph.outputs = read_outputs(reader, [&](const std::string& name) { return scope.find(name); });
  reader.finish();
  return graph;
}

GraphNode read_eager_node(Reader& reader, const GraphScope& scope) {
  return read_call(reader, scope, "a script",
                   [](const GraphOperator& op) { return why_no_tensor_operator(op, false); });
}

std::vector<int64_t> checked_sample_shape(const Reader& reader, const std::vector<double>& sizes) {
  constexpr double kMaxElements = 1e12;
  std::vector<int64_t> shape;
  double elements = 1;
  for (const double size : sizes) {
    elements *= std::max(std::abs(size), 1.0);
    if (!std::isfinite(size) || elements > kMaxElements) {
      throw reader.error("shape", fmt::format("expected finite sizes and at most {:g} elements per "
                                              "sample, found a dimension of {:g}",
                                              kMaxElements, size));
    }
    shape.push_back(static_cast<int64_t>(size));
  }
  return shape;
}

}  // namespace millrace::internal
