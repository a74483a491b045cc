// Multiplies 16-bit matrices into a float32 sum without widening them first. A GPU's float32
// products have a sixteenth of the speed, and the result is the same.
#include <ATen/ops/addmm.h>

#include "millrace/model/compact_tensor.h"
#include "millrace/model/ir/node_arguments.h"
#include "millrace/model/ir/operator_table.h"
#include "millrace/model/ir/use_def.h"
#include "millrace/model/passes/lowered_layer.h"

namespace millrace::internal {
namespace {

// Graphs carry no dtypes, so only here is it known what the factors were.
Tensors add_widened_product_kernel(const KernelCall& call) {
  const at::Tensor& addend = call.tensor(0);
  const at::Tensor& left = call.tensor(1);
  const at::Tensor& right = call.tensor(2);
  if (left.is_cuda() && is_16_bit_float(left.scalar_type()) && left.dtype() == right.dtype() &&
      addend.dim() == 2) {
    try {
      at::Tensor sum = addend.new_empty({left.size(0), right.size(1)});
      return {at::addmm_out(sum, addend.expand_as(sum), left, right, at::kFloat)};
    } catch (const c10::Error&) {  // NOLINT(bugprone-empty-catch): older GPUs refuse bfloat16
    }
  }
  return {at::addmm(addend, left.to(at::kFloat), right.to(at::kFloat))};
}

const InternalOperator kAddWidenedProductOperator(
    "millrace::addmm_widened(Tensor addend, Tensor left, Tensor right) -> Tensor",
    &add_widened_product_kernel);

// Returns the node of the graph that casts this factor to float32, or null.
const GraphNode* cast_to_float32(const GraphArgument& factor, const Graph& graph,
                                 const UseDefIndex& index) {
  const GraphNode* node = index.producer(factor, &graph);
  const bool is_cast = node != nullptr && node->op == "aten::_to_copy" &&
                       node->arguments.size() > 1 &&
                       equals_integer(node->arguments[1], static_cast<int>(at::kFloat));
  return is_cast ? node : nullptr;
}

}  // namespace

// Replaces each aten::addmm whose two factors are cast to float32.
void fuse_widened_products(LoweredLayer& layer) {
  const UseDefIndex index(layer);
  bool has_changed = false;
  for (Graph* graph : layer.graphs()) {
    for (GraphNode& node : graph->nodes) {
      const GraphList& given = node.arguments;  // self, mat1, mat2, beta, alpha
      if (node.op != "aten::addmm" || given.size() < 5 || !equals_integer(given[3], 1) ||
          !equals_integer(given[4], 1)) {
        continue;
      }
      const GraphNode* left = cast_to_float32(given[1], *graph, index);
      const GraphNode* right = cast_to_float32(given[2], *graph, index);
      if (left != nullptr && right != nullptr) {
        node = make_node("millrace::addmm_widened",
                         {given[0], left->arguments[0], right->arguments[0]}, node.outputs);
        has_changed = true;
      }
    }
  }
  if (has_changed) {
    prune_layer(layer);
  }
}

}  // namespace millrace::internal
