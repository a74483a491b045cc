#include "millrace/model/passes/accumulation.h"

#include <algorithm>
#include <map>
#include <utility>
#include <vector>

#include "millrace/model/internal/native.h"
#include "millrace/model/intra_op.h"
#include "millrace/model/ir/node_arguments.h"
#include "millrace/model/ir/operator_table.h"
#include "millrace/model/ir/use_def.h"
#include "millrace/model/kernels/threads.h"
#include "millrace/model/ops/cpu/matmul.h"
#include "millrace/model/ops/cpu/tensors.h"
#include "millrace/model/ops/cpu/widening.h"
#include "millrace/model/passes/lowered_layer.h"
#include "millrace/model/unwritten_sums.h"

namespace millrace::internal {
namespace {

// Adds to a float32 sum in one pass. libtorch would first make a float32 copy of the gradient.
void add_bfloat16(const at::Tensor& sum, const at::Tensor& gradient) {
  const auto* from = gradient.const_data_ptr<at::BFloat16>();
  auto* to = sum.data_ptr<float>();
  kernels::for_ranges(intra_op_threads(), {sum.numel(), kernels::kElementFlops},
                      [from, to](kernels::WorkRange range) {
                        for (int64_t i = range.first; i < range.end(); ++i) {
                          to[i] += static_cast<float>(from[i]);
                        }
                      });
}

Tensors accumulate_kernel(const KernelCall& call) {
  const at::Tensor& sum = call.tensor(0);
  const at::Tensor& gradient = call.tensor(1);
  if (!gradient.defined()) {
    return {};
  }
  if (UnwrittenSums::take(sum)) {
    sum.copy_(gradient);
  } else if (gradient.scalar_type() == at::kBFloat16 && gradient.is_cpu() && !gradient.is_neg() &&
             is_cpu_float(sum) && sum.is_non_overlapping_and_dense() &&
             sum.is_same_size(gradient) && sum.strides() == gradient.strides()) {
    add_bfloat16(sum, gradient);
  } else {
    sum.add_(gradient);
  }
  return {};
}

// Adds rows to a table in the order of the indices, so that repeated indices give the same bits.
template <typename T>
void add_table_rows(const at::Tensor& sum, const at::Tensor& rows, const at::Tensor& indices,
                    int64_t padding) {
  const int64_t width = sum.size(1);
  const T* from = rows.const_data_ptr<T>();
  T* table = sum.data_ptr<T>();
  for (const int64_t index : at::IntArrayRef(indices.const_data_ptr<int64_t>(),
                                             static_cast<std::size_t>(indices.numel()))) {
    if (index != padding) {
      TORCH_CHECK(index >= 0 && index < sum.size(0), "index ", index, " is out of range");
      T* to = table + index * width;
      for (int64_t k = 0; k < width; ++k) {
        to[k] += from[k];
      }
    }
    from += width;
  }
}

// Adds an embedding's gradient to its sum. The arguments may come from a model folder.
Tensors accumulate_rows_kernel(const KernelCall& call) {
  const at::Tensor& sum = call.tensor(0);
  TORCH_CHECK(sum.dim() == 2, "expected a table of two dimensions");
  const at::Tensor indices = call.tensor(2).to(at::kLong).contiguous().view({-1});
  at::Tensor rows =
      call.tensor(1).to(sum.scalar_type()).contiguous().view({indices.numel(), sum.size(1)});
  const int64_t padding = call.integer(3);
  if (sum.is_cpu() && sum.is_contiguous() &&
      (sum.scalar_type() == at::kFloat || sum.scalar_type() == at::kDouble)) {
    with_float_type(sum.scalar_type(), [&](auto zero) {
      add_table_rows<decltype(zero)>(sum, rows, indices, padding);
    });
    return {};
  }
  if (padding >= 0) {
    rows = rows.masked_fill(indices.eq(padding).unsqueeze(1), 0);
  }
  // Unlike index_add_, it adds the rows of one index in a fixed order on a GPU.
  sum.index_put_(c10::List<std::optional<at::Tensor>>({indices}), rows, /*accumulate=*/true);
  return {};
}

// After the sum, its arguments are those of aten::convolution_backward. So are its results, of
// which the second is undefined.
Tensors accumulate_convolution_kernel(const KernelCall& call) {
  static const GraphOperator backward = find_graph_operator("aten::convolution_backward");
  const at::Tensor& sum = call.tensor(0);
  torch::jit::Stack stack(call.arguments.begin() + 1, call.arguments.end());
  const KernelCall inner{call.context, call.layer, stack, call.outputs, &sum};
  if (call.context.kernels != CpuKernels::kLibtorch && backward.cpu_accepts(inner) &&
      is_cpu_float(sum) && sum.is_contiguous() && sum.is_same_size(inner.tensor(2))) {
    return backward.run_cpu_kernel(inner);
  }
  if (!run_widened(backward, {call.context, call.layer, stack, call.outputs})) {
    backward.dispatch(stack);
  }
  if (const at::Tensor gradient = tensor_or_undefined(stack[1]); gradient.defined()) {
    UnwrittenSums::take(sum) ? sum.copy_(gradient) : sum.add_(gradient);
  }
  return {tensor_or_undefined(stack[0]), at::Tensor(), tensor_or_undefined(stack[2])};
}

Tensors accumulate_groups_kernel(const KernelCall& call) {
  add_grouped_product(call.context, call.tensor(0), call.tensor(1), call.tensor(2), call.tensor(3));
  return {};
}

Tensors scale_gradient_kernel(const KernelCall& call) {
  return {call.tensor(0).mul(call.tensor(1))};
}

const InternalOperator kAccumulateOperator(
    "millrace::accumulate_(Tensor(a!) sum, Tensor gradient) -> ()", &accumulate_kernel);
const InternalOperator kAccumulateRowsOperator(
    "millrace::accumulate_rows_(Tensor(a!) sum, Tensor rows, Tensor indices, int padding) -> ()",
    &accumulate_rows_kernel);
const InternalOperator kAccumulateConvolutionOperator(
    "millrace::accumulate_convolution_(Tensor(a!) sum, Tensor grad_output, Tensor input, "
    "Tensor weight, SymInt[]? bias_sizes, SymInt[] stride, SymInt[] padding, SymInt[] dilation, "
    "bool transposed, SymInt[] output_padding, SymInt groups, bool[3] output_mask) "
    "-> (Tensor, Tensor, Tensor)",
    &accumulate_convolution_kernel);
const InternalOperator kAccumulateGroupsOperator(
    "millrace::accumulate_groups_(Tensor(a!) sum, Tensor left, Tensor right, Tensor ends) -> ()",
    &accumulate_groups_kernel);
const InternalOperator kScaleGradientOperator(
    "millrace::scale(Tensor self, Tensor factor) -> Tensor", &scale_gradient_kernel);

// Whether a node of aten::_grouped_mm has offsets, and neither a bias nor a dtype.
bool has_only_offsets(const GraphNode& node) {
  return !is_none(node.arguments[2]) && is_none(node.arguments[3]) && is_none(node.arguments[4]);
}

// Replaces each node that is a key by the nodes of its graph.
void splice_nodes(Graph& graph, const std::map<const GraphNode*, Graph>& replacements) {
  for (GraphNode& node : std::exchange(graph.nodes, {})) {
    if (const auto found = replacements.find(&node); found != replacements.end()) {
      graph.nodes.insert(graph.nodes.end(), found->second.nodes.begin(), found->second.nodes.end());
    } else {
      graph.nodes.push_back(std::move(node));
    }
  }
}

class AccumulationFusion {
 public:
  explicit AccumulationFusion(LayerGraphs& layer) : layer_(layer), index_(layer) {}

  void run() {
    for (const GraphNode& node : layer_.weight_gradient.nodes) {
      if (node.op == "millrace::accumulate_") {
        const GraphBuilder emit(layer_, replacements_[&node]);
        if (!add_in_convolution(value_at(node, 0), value_at(node, 1))) {
          add_to(value_at(node, 0), node.arguments[1], emit);
        }
      }
    }
    splice_nodes(layer_.weight_gradient, replacements_);
  }

 private:
  // The node that computes `gradient` with the operator `op`, if nothing else reads its result.
  const GraphNode* sole_producer(const GraphArgument& gradient, const char* op,
                                 std::size_t num_outputs = 1) const {
    const GraphNode* node = index_.producer(gradient, &layer_.weight_gradient);
    const bool matches = node != nullptr && node->op == op && node->outputs.size() == num_outputs;
    return matches && index_.has_one_use(gradient.value()) ? node : nullptr;
  }

  // Removes the node, and returns its arguments.
  const GraphList& replace(const GraphNode* node) {
    replacements_[node] = {};
    return node->arguments;
  }

  // Like sole_producer(), for a transpose of the last two dimensions.
  const GraphNode* matrix_transpose(const GraphArgument& gradient) {
    const GraphNode* node = sole_producer(gradient, "aten::transpose.int");
    const bool matches = node != nullptr && equals_integer(node->arguments[1], -2) &&
                         equals_integer(node->arguments[2], -1);
    return matches ? node : nullptr;
  }

  // Moves the transposes and slices that produce `gradient` to the side of the sum.
  void move_views(GraphValue& sum, GraphArgument& gradient, const GraphBuilder& emit) {
    while (true) {
      if (const GraphNode* transpose = sole_producer(gradient, "aten::t")) {
        gradient = replace(transpose)[0];
        if (const GraphNode* inverse = sole_producer(gradient, "aten::t")) {
          gradient = replace(inverse)[0];
        } else {
          sum = emit("aten::t", {sum});
        }
      } else if (const GraphNode* slice = sole_producer(gradient, "aten::slice_backward")) {
        const GraphList& given = replace(slice);
        gradient = given[0];
        sum = emit("aten::slice.Tensor", {sum, given[2], given[3], given[4], given[5]});
      } else if (const GraphNode* outer = matrix_transpose(gradient);
                 outer != nullptr && matrix_transpose(outer->arguments[0]) != nullptr) {
        gradient = replace(matrix_transpose(replace(outer)[0]))[0];
      } else {
        return;
      }
    }
  }

  // The new node takes the old one's place, because it also yields the gradient of the bias.
  bool add_in_convolution(GraphValue sum, GraphValue gradient) {
    const GraphNode* node = sole_producer(gradient, "aten::convolution_backward", 3);
    if (node == nullptr || node->outputs[1] != gradient) {
      return false;
    }
    GraphNode& adding = replacements_[node].nodes.emplace_back();
    adding = {"millrace::accumulate_convolution_", node->arguments, node->outputs};
    adding.arguments.emplace(adding.arguments.begin(), sum);
    adding.outputs[1] = GraphValue();
    return true;
  }

  void add_to(GraphValue sum, GraphArgument gradient, const GraphBuilder& emit) {
    move_views(sum, gradient, emit);
    const GraphNode* lookup = sole_producer(gradient, "aten::embedding_dense_backward");
    if (const GraphNode* product = sole_producer(gradient, "aten::mm")) {
      const GraphList& given = replace(product);
      emit("aten::addmm_", {sum, given[0], given[1]});
    } else if (const GraphNode* scaled = sole_producer(gradient, "millrace::scale")) {
      const GraphList& given = replace(scaled);
      emit("aten::addcmul_", {sum, given[0], given[1]});
    } else if (const GraphNode* grouped = sole_producer(gradient, "aten::_grouped_mm");
               grouped != nullptr && has_only_offsets(*grouped)) {
      const GraphList& given = replace(grouped);
      emit.call("millrace::accumulate_groups_", {sum, given[0], given[1], given[2]}, 0);
    } else if (lookup != nullptr && lookup->arguments[4] == false) {  // no scaling
      const GraphList& given = replace(lookup);
      emit.call("millrace::accumulate_rows_", {sum, given[0], given[1], given[3]}, 0);
    } else if (const GraphNode* cast = sole_producer(gradient, "aten::_to_copy");
               cast != nullptr &&
               equals_integer(cast->arguments[1], static_cast<int>(at::kFloat))) {
      emit.call("millrace::accumulate_", {sum, replace(cast)[0]}, 0);  // which widens as it adds
    } else {
      emit.call("millrace::accumulate_", {sum, gradient}, 0);
    }
  }

  LayerGraphs& layer_;
  const UseDefIndex index_;
  std::map<const GraphNode*, Graph> replacements_;
};

// Whether an accumulating graph's node adds to one of `targets`. A view of one joins them.
bool adds_to(const GraphNode& node, ValueSet& targets) {
  const auto* first = node.arguments.empty() ? nullptr : node.arguments.front().as<GraphValue>();
  if (first == nullptr || !targets.contains(*first)) {
    return false;
  }
  if (node.op == "aten::t" || node.op == "aten::slice.Tensor") {
    targets.insert(node.outputs.begin(), node.outputs.end());
  }
  return node.op == "aten::addmm_" || node.op == "aten::addcmul_" ||
         node.op.starts_with("millrace::accumulate_");
}

// Removes from `nodes` those that `sum` depends on, and returns them.
Graph take_nodes_for(GraphValue sum, std::vector<GraphNode>& nodes) {
  std::vector<bool> taken;
  ValueSet targets = {sum};
  for (const GraphNode& node : nodes) {
    taken.push_back(adds_to(node, targets));
  }
  ValueSet needed;
  for (std::size_t n = nodes.size(); n-- > 0;) {
    if (taken[n] || std::ranges::any_of(nodes[n].outputs, [&needed](GraphValue output) {
          return needed.contains(output);
        })) {
      taken[n] = true;
      const GraphValues reads = reads_of(nodes[n]);
      needed.insert(reads.begin(), reads.end());
    }
  }
  Graph graph;
  std::vector<GraphNode> rest;
  for (std::size_t n = 0; n < nodes.size(); ++n) {
    (taken[n] ? graph.nodes : rest).push_back(std::move(nodes[n]));
  }
  nodes = std::move(rest);
  return graph;
}

}  // namespace

std::vector<Graph> interleaved_backward(const Graph& input_gradient, const Graph& accumulating,
                                        const GraphValues& sums) {
  Graph rest = input_gradient;
  rest.nodes.insert(rest.nodes.end(), accumulating.nodes.begin(), accumulating.nodes.end());
  std::vector<Graph> graphs;
  for (const GraphValue sum : sums) {
    graphs.push_back(take_nodes_for(sum, rest.nodes));
  }
  graphs.push_back(std::move(rest));
  return graphs;
}

// Makes the weight-gradient graph add each gradient to its sum as soon as it is known, instead of
// returning it.
void accumulate_gradients(LoweredLayer& layer) {
  Graph& graph = layer.weight_gradient;
  const UseDefIndex index(layer);
  std::map<const GraphNode*, Graph> extended;  // null: for the gradients of earlier graphs
  for (std::size_t w = 0; w < graph.outputs.size(); ++w) {
    if (const GraphValue gradient = graph.outputs[w]; gradient.defined()) {
      const GraphNode* producer = index.producer(gradient, &graph);
      if (producer != nullptr && !extended.contains(producer)) {
        extended[producer].nodes.push_back(*producer);
      }
      GraphBuilder(layer, extended[producer])
          .call("millrace::accumulate_", {layer.sums.at(w), gradient}, 0);
    }
  }
  splice_nodes(graph, extended);
  const std::vector<GraphNode>& first = extended[nullptr].nodes;
  graph.nodes.insert(graph.nodes.begin(), first.begin(), first.end());
  graph.outputs.clear();
}

// Lets matrix products, embedding gradients and millrace::scale(tensor, factor) add into the sum
// directly, also through transposes and slices, so that they need no temporary of the weight's
// size. So do convolutions that run on Millrace's kernels.
void fuse_accumulation(LoweredLayer& layer) { AccumulationFusion(layer).run(); }

}  // namespace millrace::internal
