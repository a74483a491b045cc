#include "millrace/model/passes/product_sums.h"

#include <ATen/InferSize.h>
#include <c10/util/accumulate.h>

#include <set>
#include <utility>
#include <vector>

#include "millrace/model/ir/node_arguments.h"
#include "millrace/model/ir/operator_table.h"
#include "millrace/model/ops/cpu/tensors.h"
#include "millrace/model/ops/cpu/widening.h"

namespace millrace::internal {
namespace {

at::Tensor run_inner_product(const GraphOperator& op, const KernelCall& outer,
                             torch::jit::Stack& stack) {
  const KernelCall call{outer.context, outer.layer, stack, outer.outputs};
  if (op.cpu_accepts(call)) {
    return op.run_cpu_kernel(call).front();
  }
  if (!run_widened(op, call)) {
    op.dispatch(stack);
  }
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
  if (is_cpu_float(left) && is_cpu_float(addend) && (is_bias || addend.sizes() == sizes) &&
      addend.is_contiguous()) {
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

// The reshapes that lead to a term, from the last, and then its product. Empty if there is none.
std::vector<const GraphNode*> product_behind(const GraphArgument& term, const Producers& producers,
                                             const UseCounts& uses) {
  std::vector<const GraphNode*> path;
  for (const GraphNode* node = producers.of(term);
       node != nullptr && node->outputs.size() == 1 && uses.at(node->outputs.front()) == 1;
       node = producers.of(node->arguments[0])) {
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

void fuse_sums_of(Graph& graph, const UseCounts& uses) {
  const Producers producers({&graph});
  std::vector<GraphNode> nodes = graph.nodes;
  std::set<GraphValues> absorbed;
  for (GraphNode& node : nodes) {
    if (node.op != "aten::add.Tensor" || !equals_integer(node.arguments[2], 1)) {
      continue;
    }
    for (const std::size_t term : {1U, 0U}) {
      const auto path = product_behind(node.arguments[term], producers, uses);
      if (path.empty() || node.arguments[1 - term].as<GraphValue>() == nullptr) {
        continue;
      }
      const GraphList& factors = path.back()->arguments;
      const GraphArgument sizes = path.size() > 1 ? path.front()->arguments[1] : GraphArgument();
      node = make_node("millrace::add_mm",
                       {node.arguments[1 - term], factors[0], factors[1], sizes, term == 0},
                       node.outputs);
      for (const GraphNode* step : path) {
        absorbed.insert(step->outputs);
      }
      break;
    }
  }
  std::erase_if(nodes, [&](const GraphNode& node) { return absorbed.contains(node.outputs); });
  graph.nodes = std::move(nodes);
}

}  // namespace

void fuse_product_sums(LayerGraphs& layer) {
  const UseCounts uses = count_uses(layer);
  fuse_sums_of(layer.forward, uses);
  fuse_sums_of(layer.input_gradient, uses);
}

}  // namespace millrace::internal
