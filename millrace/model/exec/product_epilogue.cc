#include "millrace/model/exec/product_epilogue.h"

#include <ATen/InferSize.h>
#include <ATen/ops/empty.h>
#include <c10/util/accumulate.h>

#include <utility>

#include "millrace/model/ir/pointwise_node.h"
#include "millrace/model/ops/cpu/tensors.h"

namespace millrace::internal {
namespace {

bool is_reshape(const GraphNode& node) {
  return node.op == "aten::reshape" || node.op == "aten::view" || node.op == "aten::_unsafe_view";
}

}  // namespace

std::optional<FusedEpilogue> FusedEpilogue::find(
    const Graph& graph, std::size_t first, const std::map<int64_t, std::size_t>& last_readers) {
  const std::vector<GraphNode>& nodes = graph.nodes;
  if ((nodes[first].op != "aten::mm" && nodes[first].op != "aten::addmm") ||
      nodes[first].outputs.size() != 1) {
    return std::nullopt;
  }
  FusedEpilogue found;
  ValueSet products;
  std::size_t n = first;
  do {
    found.reshaped_ = nodes[n++].outputs.front();
    products.insert(found.reshaped_);
    const auto last = last_readers.find(found.reshaped_.index);
    found.overwrites_ = found.overwrites_ && last != last_readers.end() && last->second == n;
  } while (n < nodes.size() && is_reshape(nodes[n]) && nodes[n].outputs.size() == 1 &&
           reads_of(nodes[n]) == GraphValues{found.reshaped_});
  found.num_reshapes_ = n - first - 1;
  std::optional<PointwiseNode> node = n < nodes.size() ? pointwise_node(nodes[n]) : std::nullopt;
  // A longer chain takes one pass over memory anyway.
  if (!node || !node->op || node->operands.size() > 2 ||
      (n + 1 < nodes.size() && pointwise_node(nodes[n + 1]))) {
    return std::nullopt;
  }
  found.op_ = *node->op;
  found.output_ = node->output;
  std::vector<PointwiseNode::Operand>& operands = node->operands;
  if (operands.back().value == found.reshaped_ &&
      (found.op_ == kernels::PointwiseOp::kAdd || found.op_ == kernels::PointwiseOp::kMultiply)) {
    std::swap(operands.front(), operands.back());
  }
  found.other_ = operands.size() == 2 ? operands.back().value : GraphValue();
  const bool has_other = found.other_.defined() && !products.contains(found.other_);
  const bool changes_dtype = kernels::gives_booleans(found.op_) || node->cast_dtype != at::kFloat;
  if (!found.reshaped_.defined() || operands.front().value != found.reshaped_ || changes_dtype ||
      (operands.size() == 2 && !has_other)) {
    return std::nullopt;
  }
  return found;
}

std::optional<FusedEpilogue::Run> FusedEpilogue::start(at::IntArrayRef product,
                                                       const c10::IValue& shape,
                                                       const Tensors& values) const {
  Run run{{op_}};
  if (other_.defined()) {
    const at::Tensor& other = values[other_.index];
    const int64_t elements = c10::multiply_integers(product);
    if (!is_cpu_float(other) || !other.is_contiguous() ||
        other.sizes() !=
            (shape.isNone() ? product.vec() : at::infer_size(shape.toIntVector(), elements))) {
      return std::nullopt;
    }
    run.epilogue.other = other.const_data_ptr<float>();
  }
  if (!overwrites_) {
    run.result = at::empty(product, at::kFloat);
    run.epilogue.result = run.result.data_ptr<float>();
  }
  return run;
}

void FusedEpilogue::finish(const Run& run, Tensors& values) const {
  const at::Tensor& product = values[reshaped_.index];
  values[output_.index] = overwrites_ ? product : run.result.view(product.sizes());
}

}  // namespace millrace::internal
