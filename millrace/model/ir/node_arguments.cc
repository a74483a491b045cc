#include "millrace/model/ir/node_arguments.h"

#include <ATen/core/dispatch/Dispatcher.h>

#include <algorithm>
#include <map>
#include <numeric>
#include <set>
#include <stdexcept>
#include <utility>

#include "millrace/model/ir/operator_table.h"

namespace millrace::internal {
namespace {

template <typename Kind>
const Kind& argument_as(const GraphArgument& argument) {
  const auto* found = argument.as<Kind>();
  if (found == nullptr) {
    throw std::out_of_range("an argument is of another kind");
  }
  return *found;
}

}  // namespace

bool is_elementwise(const std::string& op) {
  static const std::set<std::string> untagged = {
      "aten::_to_copy",      "aten::alias",         "aten::clone",
      "aten::contiguous",    "aten::detach",        "aten::gelu",
      "aten::gelu_backward", "aten::silu_backward", "aten::masked_fill.Scalar",
      "aten::ones_like",     "aten::zeros_like",    "aten::full_like"};
  if (untagged.contains(op)) {
    return true;
  }
  return op.starts_with("aten::") && find_graph_operator(op).handle->hasTag(at::Tag::pointwise);
}

std::optional<std::size_t> softmax_dim_argument(const std::string& op) {
  static const std::map<std::string, std::size_t> positions = {
      {"aten::_softmax", 1}, {"aten::_safe_softmax", 1}, {"aten::_softmax_backward_data", 2}};
  const auto found = positions.find(op);
  return found == positions.end() ? std::nullopt : std::optional(found->second);
}

bool is_reshape(const std::string& op) {
  return op == "aten::reshape" || op == "aten::view" || op == "aten::_unsafe_view";
}

bool is_fused_attention(const std::string& op) {
  return op == "aten::_scaled_dot_product_flash_attention_for_cpu";
}

bool is_fused_attention_backward(const std::string& op) {
  return op == "aten::_scaled_dot_product_flash_attention_for_cpu_backward";
}

GraphValues values_in(const GraphArgument& argument) {
  GraphValues values;
  if (const auto* value = argument.as<GraphValue>(); value != nullptr && value->defined()) {
    values.push_back(*value);
  } else if (const auto* items = argument.as<GraphList>()) {
    for (const GraphArgument& item : *items) {
      const GraphValues inner = values_in(item);
      values.insert(values.end(), inner.begin(), inner.end());
    }
  }
  return values;
}

GraphValue value_at(const GraphNode& node, std::size_t argument) {
  return argument_as<GraphValue>(node.arguments.at(argument));
}

const GraphList& list_at(const GraphNode& node, std::size_t argument) {
  return argument_as<GraphList>(node.arguments.at(argument));
}

bool is_none(const GraphArgument& argument) {
  const auto* constant = argument.as<c10::IValue>();
  return constant != nullptr && constant->isNone();
}

int64_t constant_of(const GraphArgument& argument) {
  const auto& constant = argument_as<c10::IValue>(argument);
  if (!constant.isInt() && !constant.isBool()) {
    throw std::out_of_range("an argument is no integer");
  }
  return constant.toScalar().toLong();
}

bool equals_integer(const GraphArgument& argument, int64_t number) {
  const auto* constant = argument.as<c10::IValue>();
  return constant != nullptr && (constant->isInt() || constant->isBool()) &&
         constant->toScalar().toLong() == number;
}

std::size_t wrap_dim(int64_t dim, std::size_t rank) {
  const auto count = static_cast<int64_t>(rank);
  if (dim < -count || dim >= count) {
    throw std::out_of_range("no such dimension");
  }
  return static_cast<std::size_t>(dim < 0 ? dim + count : dim);
}

std::pair<std::size_t, std::size_t> covered_dims(const Dimensions& sizes, std::size_t rank) {
  const auto place = [count = static_cast<int64_t>(rank)](int64_t dim) {
    return static_cast<std::size_t>(std::clamp<int64_t>(dim < 0 ? dim + count : dim, 0, count));
  };
  return {place(sizes.begin), std::max(place(sizes.begin), place(sizes.end))};
}

std::vector<std::size_t> permutation_of(const GraphNode& node, std::size_t rank) {
  std::vector<std::size_t> order(rank);
  std::iota(order.begin(), order.end(), 0);
  if (node.op == "aten::t") {
    std::ranges::reverse(order);
  } else if (node.op == "aten::transpose.int") {
    std::swap(order[wrap_dim(constant_of(node.arguments.at(1)), rank)],
              order[wrap_dim(constant_of(node.arguments.at(2)), rank)]);
  } else {
    order.clear();
    if (node.op == "aten::permute") {
      for (const GraphArgument& dim : list_at(node, 1)) {
        order.push_back(wrap_dim(constant_of(dim), rank));
      }
    }
  }
  return order;
}

std::vector<bool> reduced_dims(const GraphNode& node, std::size_t rank) {
  const GraphList dims = is_none(node.arguments.at(1)) ? GraphList() : list_at(node, 1);
  std::vector<bool> reduced(rank, dims.empty());
  for (const GraphArgument& dim : dims) {
    reduced[wrap_dim(constant_of(dim), rank)] = true;
  }
  return reduced;
}

}  // namespace millrace::internal
