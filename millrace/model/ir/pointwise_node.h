// The nodes that kernels/pointwise.h can compute, given suitable tensors. Private to `model`.
#pragma once

#include <optional>
#include <vector>

#include "millrace/model/ir/graph.h"
#include "millrace/model/kernels/pointwise.h"

namespace millrace::internal {

struct PointwiseNode {
  struct Operand {
    GraphValue value;  // no value: `constant`
    float constant = 0;
  };

  std::optional<kernels::PointwiseOp> op;  // nothing: millrace::uniform, without operands
  std::vector<Operand> operands;           // in the kernel's order
  GraphValue output;
  at::ScalarType cast_dtype = at::kFloat;  // of kCopy
  // Only from row_reduction_node(). It has one operand, and no `op`.
  std::optional<kernels::ReductionOp> reduction{};
  bool keeps_dim = false;

  bool is_exact() const {
    return op ? kernels::is_exact(*op) : reduction != kernels::ReductionOp::kSum;
  }
};

// Returns nothing if the kernel cannot compute the node. All values that a pointwise node reads are
// among its own arguments, not in lists or Dimensions.
std::optional<PointwiseNode> pointwise_node(const GraphNode& node);

// Returns nothing unless the node is a sum or maximum over the dimension -1.
std::optional<PointwiseNode> row_reduction_node(const GraphNode& node);

}  // namespace millrace::internal
