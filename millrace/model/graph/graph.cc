#include "millrace/model/graph/graph.h"

#include <ATen/core/dispatch/Dispatcher.h>
#include <fmt/format.h>

#include <algorithm>
#include <cstdint>
#include <optional>
#include <stdexcept>
#include <utility>

#include "millrace/base/text.h"
#include "millrace/model/graph/arguments.h"
#include "millrace/model/internal/native.h"

namespace millrace {

struct Graph::Node {
  c10::OperatorHandle op;
  std::vector<internal::GraphArgument> arguments{};
  std::vector<std::size_t> reads{};
  std::vector<std::size_t> outputs{};
  std::vector<std::size_t> releases{};
};

namespace {

constexpr std::size_t kNoValue = SIZE_MAX;

bool is_tensor_result(const c10::Argument& result) {
  const c10::TypePtr& type = result.type();
  const bool list = type->kind() == c10::TypeKind::ListType;
  return (list ? type->containedType(0) : type)->kind() == c10::TypeKind::TensorType;
}

// Why a graph may not call the operator; empty if it may.
std::string why_forbidden(const c10::OperatorHandle& op) {
  const c10::FunctionSchema& schema = op.schema();
  const std::string& name = schema.name();
  const bool computes = schema.returns().empty()
                            ? name.starts_with("aten::_assert")
                            : std::ranges::any_of(schema.returns(), is_tensor_result);
  if (!(name.starts_with("aten::") || name.starts_with("millrace::")) || !computes ||
      name == "aten::from_file") {
    return "is not a tensor operator";
  }
  if (schema.is_mutable()) {
    return "modifies an argument";
  }
  // The fused attention kernel has the tag, but rejects dropout.
  if (op.hasTag(at::Tag::nondeterministic_seeded) &&
      !name.starts_with("aten::_scaled_dot_product_flash_attention_for_cpu")) {
    return "draws from PyTorch's random generator";
  }
  return "";
}

c10::OperatorHandle find_operator(Reader& reader) {
  const std::string name = reader.text("op");
  const std::size_t dot = name.find('.');
  const std::string overload = dot == std::string::npos ? "" : name.substr(dot + 1);
  const std::optional<c10::OperatorHandle> op = c10::Dispatcher::singleton().findSchema(
      {name.substr(0, dot), overload == "default" ? "" : overload});
  if (!op) {
    throw reader.error(
        "op",
        fmt::format("this libtorch has no operator {}; convert the model again", in_quotes(name)));
  }
  if (const std::string reason = why_forbidden(*op); !reason.empty()) {
    throw reader.error("op", fmt::format("{} {}, so a model may not call it", name, reason));
  }
  return *op;
}

const std::vector<Value>& list_at(Reader& reader, const char* key) {
  const Value* list = reader.raw(key);
  if (list == nullptr || list->kind != Value::Kind::kArray) {
    throw reader.error(key, "expected a list");
  }
  return list->array;
}

// Runs `parse`, and gives its error the place of `key`.
template <typename Parse>
void parse_at(const Reader& reader, const char* key, const Parse& parse) {
  try {
    parse();
  } catch (const Error& error) {
    throw error.file() ? error : reader.error(key, error.message());
  }
}

void store_results(torch::jit::Stack& results, const std::vector<std::size_t>& outputs,
                   Tensors& values) {
  std::size_t count = 0;
  const auto store = [&](at::Tensor tensor) {
    if (count < outputs.size() && outputs[count] != kNoValue) {
      values[outputs[count]] = std::move(tensor);
    }
    ++count;
  };
  for (c10::IValue& result : results) {
    if (result.isList()) {
      for (const c10::IValue& item : result.toListRef()) {
        store(item.toTensor());
      }
    } else {
      store(result.isTensor() ? std::move(result).toTensor() : at::Tensor());
    }
  }
  TORCH_CHECK(count == outputs.size(), "it returned ", count, " tensors, and the graph expects ",
              outputs.size());
}

}  // namespace

std::size_t GraphScope::add(const std::string& name) {
  const auto [place, added] = values.emplace(name, values.size());
  if (!added) {
    throw Error(ErrorCode::kBadFile, fmt::format("two values are called {}", in_quotes(name)));
  }
  return place->second;
}

Graph::Graph() = default;
Graph::~Graph() = default;
Graph::Graph(Graph&&) noexcept = default;
Graph& Graph::operator=(Graph&&) noexcept = default;

Graph::Graph(Reader reader, GraphScope& scope) {
  const std::size_t first_own = scope.values.size();
  for (Reader& node : reader.objects("nodes")) {
    nodes_.push_back(parse_node(node, scope, first_own));
  }
  parse_at(reader, "outputs", [&] {
    for (const Value& name : list_at(reader, "outputs")) {
      const bool null = name.kind == Value::Kind::kNull;
      outputs_.push_back(null ? kNoValue : read_value(name.string, scope, first_own));
    }
  });
  reader.finish();
}

std::size_t Graph::read_value(const std::string& name, const GraphScope& scope,
                              std::size_t first_own) {
  const auto found = scope.values.find(name);
  if (found == scope.values.end()) {
    throw Error(ErrorCode::kBadFile, fmt::format("no value {} is defined here", in_quotes(name)));
  }
  if (found->second < first_own) {
    inputs_.insert(found->second);
  }
  return found->second;
}

Graph::Node Graph::parse_node(Reader& reader, GraphScope& scope, std::size_t first_own) {
  Node node{find_operator(reader)};
  const std::vector<c10::Argument>& expected = node.op.schema().arguments();
  const std::vector<Value>& given = list_at(reader, "args");
  const auto find_value = [&](const std::string& name) {
    return node.reads.emplace_back(read_value(name, scope, first_own));
  };
  for (std::size_t i = 0; i < std::max(given.size(), expected.size()); ++i) {
    if (i >= expected.size() || (i >= given.size() && !expected[i].default_value())) {
      throw reader.error("args", fmt::format("{} takes {} arguments, found {}", reader.text("op"),
                                             expected.size(), given.size()));
    }
    if (i >= given.size()) {
      node.arguments.emplace_back([value = expected[i].default_value().value_or(c10::IValue())](
                                      const Tensors&, SymbolValues) { return value; });
      continue;
    }
    parse_at(reader, "args", [&] {
      node.arguments.push_back(
          internal::parse_argument(given[i], expected[i], scope.symbols, find_value));
    });
  }
  parse_at(reader, "outputs", [&] {
    for (const Value& name : list_at(reader, "outputs")) {
      node.outputs.push_back(name.kind == Value::Kind::kNull ? kNoValue : scope.add(name.string));
    }
  });
  reader.finish();
  return node;
}

void Graph::release_all_but(const ValueSet& kept) {
  ValueSet needed = kept;
  needed.insert(outputs_.begin(), outputs_.end());
  needed.insert(kNoValue);
  for (auto node = nodes_.rbegin(); node != nodes_.rend(); ++node) {
    node->releases.clear();
    for (const std::vector<std::size_t>* used : {&node->outputs, &node->reads}) {
      for (const std::size_t value : *used) {
        if (needed.insert(value).second) {
          node->releases.push_back(value);
        }
      }
    }
  }
}

Tensors Graph::run(Tensors& values, SymbolValues sizes) const {
  const internal::NativeGuard guard;
  torch::jit::Stack stack;
  for (const Node& node : nodes_) {
    try {
      for (const internal::GraphArgument& argument : node.arguments) {
        stack.push_back(argument(values, sizes));
      }
      node.op.callBoxed(stack);
      store_results(stack, node.outputs, values);
    } catch (const c10::Error& error) {
      const bool memory = error.msg().find("allocate memory") != std::string::npos;
      throw Error(memory ? ErrorCode::kOutOfMemory : ErrorCode::kInvalidArgument,
                  fmt::format("{} failed: {}", node.op.schema().name(), error.msg()));
    } catch (const std::runtime_error& error) {  // a size that does not fit its argument's type
      throw Error(ErrorCode::kInvalidArgument,
                  fmt::format("{} failed: {}", node.op.schema().name(), error.what()));
    }
    stack.clear();
    for (const std::size_t value : node.releases) {
      values[value].reset();
    }
  }
  Tensors outputs;
  outputs.reserve(outputs_.size());
  for (const std::size_t value : outputs_) {
    outputs.push_back(value == kNoValue ? at::Tensor() : values[value]);
  }
  return outputs;
}

}  // namespace millrace
