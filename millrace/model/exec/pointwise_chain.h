// Consecutive pointwise nodes of a running graph, and reductions of their rows, computed in one
// pass over memory. Private to `model`.
//
// Graphs carry no dtypes or shapes, so a chain is formed at each run. Where it is cut changes
// neither bits nor strides: an exact operation gives libtorch's, and an approximation such as tanh
// runs here for every tensor of 16 or 32 bits, if need be as a chain of one.
#pragma once

#include <ATen/core/DimVector.h>

#include <optional>
#include <vector>

#include "millrace/model/ir/arguments.h"
#include "millrace/model/ir/pointwise_node.h"
#include "millrace/model/kernels/pointwise.h"

namespace millrace::internal {

struct ElementLayout {
  at::DimVector sizes;
  at::DimVector strides;
  bool contiguous = true;
  bool dense = true;  // contiguous after a permutation
};

class PointwiseChain {
 public:
  // The values of the graph. They must not change before run().
  PointwiseChain(Tensors& values, SymbolValues symbols) : values_(values), symbols_(symbols) {}

  // Returns false, and changes nothing, unless the node works on such tensors or booleans in host
  // memory and its result has the layout of the earlier ones. Wrong arguments are left to libtorch
  // too.
  bool append(const PointwiseNode& node, const std::vector<CompiledArgument>& arguments);

  // Releases the `dead` values, which it may overwrite, and defines the results that are not dead.
  void run(const ValueSet& dead);

 private:
  // Describes an element of `program_`.
  struct ChainValue {
    GraphValue value;  // no value for a constant
    at::ScalarType dtype = at::kFloat;
    bool is_result = false;
    std::size_t last_reader = 0;
    std::optional<at::DimVector> reduced_sizes{};  // of a reduction
    at::Tensor converted{};                        // an integer operand in float32
  };

  struct OperandType {
    at::ScalarType dtype;
    bool has_dims;
  };

  bool append_draws(GraphValue output, const std::vector<CompiledArgument>& arguments);
  bool append_reduction(const PointwiseNode& node);
  std::optional<std::size_t> find(GraphValue value) const;
  std::optional<OperandType> type_of(GraphValue value) const;
  std::optional<at::ScalarType> common_dtype(const PointwiseNode& node) const;
  bool has_small_integers(const PointwiseNode& node, const ElementLayout& result) const;
  std::vector<ElementLayout> operand_layouts(const PointwiseNode& node) const;
  bool adopt(std::optional<ElementLayout> layout);
  std::size_t add_operand(const PointwiseNode::Operand& operand);
  at::Tensor tensor_for(std::size_t result, const ValueSet& dead);

  Tensors& values_;
  SymbolValues symbols_;
  ElementLayout layout_;  // of all results
  std::vector<kernels::PointwiseValue> program_;
  std::vector<ChainValue> described_;
};

}  // namespace millrace::internal
