// Leaves the rows without a gradient out of a backward pass's matrix products. Private to `model`.
//
// The gradient itself shows them, as rows of zeros, whoever has computed the loss: padding, or
// samples whose advantage is zero. They stay zeros through the operators that keep rows apart.
#pragma once

#include <ATen/core/stack.h>

#include <functional>
#include <optional>

#include "millrace/model/ir/graph.h"

namespace millrace::internal {

// The positions of a product's arguments.
struct ProductArguments {
  std::size_t left = 0;
  std::optional<std::size_t> right{};  // nothing for a quantized matrix
  std::optional<std::size_t> addend{};
  std::optional<std::size_t> sizes{};  // to which the result is reshaped
  bool is_in_place = false;
};

// Returns nothing unless the node is a product of two matrices, without factors.
std::optional<ProductArguments> product_arguments(const GraphNode& node);

// Calls `multiply`, which replaces the arguments on the stack by the result, on the rows that are
// not zero. Returns false, and does nothing, if gathering them would cost more than it saves.
bool multiply_nonzero_rows(const ProductArguments& places, torch::jit::Stack& stack,
                           const std::function<void()>& multiply);

}  // namespace millrace::internal
