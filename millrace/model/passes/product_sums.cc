// Adds matrix products to other tensors as they are computed.
#include <ATen/InferSize.h>
#include <c10/util/accumulate.h>

#include <utility>
#include <vector>

#include "millrace/model/ir/node_arguments.h"
#include "millrace/model/ir/operator_table.h"
#include "millrace/model/ir/use_def.h"
#include "millrace/model/ops/cpu/tensors.h"
#include "millrace/model/ops/cpu/widening.h"
#include "millrace/model/passes/lowered_layer.h"

namespace millrace::internal {
namespace {

at::Tensor run_inner_product(const GraphOperator& op, const KernelCall& outer,
                             torch::jit::Stack& stack) {
  const KernelCall call{outer.context, outer.layer, stack, outer.outputs};
  if (op.cpu_accepts(call)) {
    return op.run_cpu_kernel(call).front();
  }
  if (run_widened(op, call)) {
    return stack.front().toTensor();
  }
  if (stack.size() > 2 && call.tensor(0).dim() == 2 && is_exclusive(call.tensor(0))) {
    return call.tensor(0).addmm_(call.tensor(1), call.tensor(2));
  }
  op.dispatch(stack);
  return stack.front().toTensor();
}

// Graphs carry no shapes or dtypes, so only here is it known whether the sum broadcasts.
Tensors add_product_kernel(const KernelCall& call) {
  static const GraphOperator mm = find_graph_operator("aten::mm");
  static const GraphOperator addmm = find_graph_operator("aten::addmm");
  at::Tensor addend = std::move(call.arguments[0]).toTensor();
  const at::Tensor& left = call.tensor(1);
  const at::Tensor& right = call.tensor(2);
  TORCH_CHECK(left.dim() == 2 && right.dim() == 2, "expected two matrices");
  const std::vector<int64_t> matrix = {left.size(0), right.size(1)};
  const std::vector<int64_t> sizes =
      call.arguments[3].isNone()
          ? matrix
          : at::infer_size(call.arguments[3].toIntVector(), c10::multiply_integers(matrix));
  const bool is_bias =
      addend.sizes().equals({matrix[1]}) && !sizes.empty() && sizes.back() == matrix[1];
  if (is_cpu_float_or_half(left) && is_cpu_array(addend) && addend.dtype() == left.dtype() &&
      (is_bias || addend.sizes() == sizes) && addend.is_contiguous()) {
    torch::jit::Stack stack = {is_bias ? addend : addend.view(matrix), left, right, 1, 1};
    addend.reset();  // so that the product may overwrite it
    return {run_inner_product(addmm, call, stack).reshape(sizes)};
  }
  torch::jit::Stack stack = {left, right};
  const at::Tensor product = run_inner_product(mm, call, stack).reshape(sizes);
  return {call.arguments[4].toBool() ? product.add(addend) : addend.add(product)};
}

// The order of the terms decides the strides of their sum.
const InternalOperator kAddProductOperator(
    "millrace::add_mm(Tensor addend, Tensor left, Tensor right, SymInt[]? sizes, "
    "bool product_first) -> Tensor",
    &add_product_kernel);

// Returns the reshapes that lead to a term, from the last, and then its product. Empty if the term
// is no product, or if one of these nodes has another reader.
std::vector<GraphNode*> product_behind(const GraphArgument& term, const Graph& graph,
                                       const UseDefIndex& index) {
  std::vector<GraphNode*> path;
  for (GraphNode* node = index.producer(term, &graph);
       node != nullptr && node->outputs.size() == 1 && index.has_one_use(node->outputs.front());
       node = index.producer(node->arguments[0], &graph)) {
    path.push_back(node);
    if (node->op == "aten::mm") {
      return path;
    }
    if (node->op != "aten::reshape") {
      break;
    }
  }
  return {};
}

void fuse_sums_of(Graph& graph, const UseDefIndex& index) {
  for (GraphNode& node : graph.nodes) {
    if (node.op != "aten::add.Tensor" || !equals_integer(node.arguments[2], 1)) {
      continue;
    }
    for (const std::size_t term : {1U, 0U}) {
      const auto path = product_behind(node.arguments[term], graph, index);
      if (path.empty() || node.arguments[1 - term].as<GraphValue>() == nullptr) {
        continue;
      }
      const GraphList& factors = path.back()->arguments;
      const GraphArgument sizes = path.size() > 1 ? path.front()->arguments[1] : GraphArgument();
      node = make_node("millrace::add_mm",
                       {node.arguments[1 - term], factors[0], factors[1], sizes, term == 0},
                       node.outputs);
      for (GraphNode* step : path) {
        *step = {};
      }
      break;
    }
  }
}

}  // namespace

// Fuses each aten::mm with an addition that is its only reader, through any reshapes: a residual
// connection, a low-rank adapter, or a sum of input gradients.
void fuse_product_sums(LoweredLayer& layer) {
  const UseDefIndex index(layer);
  fuse_sums_of(layer.forward, index);
  fuse_sums_of(layer.input_gradient, index);
  erase_emptied_nodes(layer);
}

}  // namespace millrace::internal
