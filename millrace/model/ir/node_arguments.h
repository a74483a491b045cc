// Reads the operator and arguments of a node. Private to `model`.
//
// A function throws std::out_of_range if the node does not have what it asks for. Passes catch that
// and treat the operator as unknown.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include "millrace/model/ir/graph.h"

namespace millrace::internal {

// Whether each element of the result depends only on the same element of the broadcast operands.
bool is_elementwise(const std::string& op);
// For a softmax or its gradient, returns the position of the argument `dim`.
std::optional<std::size_t> softmax_dim_argument(const std::string& op);
bool is_reshape(const std::string& op);
bool is_fused_attention(const std::string& op);
bool is_fused_attention_backward(const std::string& op);

// The value that an argument is, or those that it lists.
GraphValues values_in(const GraphArgument& argument);
GraphValue value_at(const GraphNode& node, std::size_t argument);
const GraphList& list_at(const GraphNode& node, std::size_t argument);
bool is_none(const GraphArgument& argument);
// Returns an integer or boolean constant.
int64_t constant_of(const GraphArgument& argument);
// Whether the argument is that integer or boolean constant. Never throws.
bool equals_integer(const GraphArgument& argument, int64_t number);

// Converts a dimension that may be negative, as in Python, to an index from the first.
std::size_t wrap_dim(int64_t dim, std::size_t rank);
// The dimensions [first, second) that `sizes` covers.
std::pair<std::size_t, std::size_t> covered_dims(const Dimensions& sizes, std::size_t rank);
// Of aten::t, aten::transpose.int and aten::permute: the operand's dimension behind each of the
// result's. Empty for other operators.
std::vector<std::size_t> permutation_of(const GraphNode& node, std::size_t rank);
// Of aten::sum.dim_IntList and aten::mean.dim: whether each dimension is reduced.
std::vector<bool> reduced_dims(const GraphNode& node, std::size_t rank);

}  // namespace millrace::internal
