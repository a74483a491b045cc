#include "millrace/model/transforms/sharded_graphs.h"

#include <algorithm>
#include <string>
#include <tuple>
#include <utility>

#include "millrace/model/ir/node_arguments.h"
#include "millrace/model/ir/operator_table.h"
#include "millrace/model/ir/use_def.h"

namespace millrace::internal {
namespace {

// An operand that broadcasts along `dim` stays as it is. `rank` is what the rewrite took as the
// largest among the operator's operands.
Tensors take_shard_kernel(const KernelCall& call) {
  const at::Tensor& whole = call.tensor(0);
  const int64_t dim = call.integer(1);
  TORCH_CHECK(whole.dim() <= call.integer(3),
              "tensor parallelism does not support broadcasting a shard to more dimensions");
  if (whole.dim() < -dim || whole.size(dim) == 1) {
    return {whole};
  }
  return {whole.unflatten(dim, {-1, call.peers().parts(), call.integer(2)})
              .select(dim - 1, call.peers().part())
              .flatten(dim - 1, dim)};
}

Tensors gather_shards_kernel(const KernelCall& call) {
  const at::Tensor& shard = call.tensor(0);
  const int64_t dim = call.integer(1);
  const at::Tensor chunks = shard.unflatten(dim, {-1, call.integer(2)});
  return {call.peers().gather_equal(chunks, chunks.dim() + dim).flatten(dim - 1, dim)};
}

const InternalOperator kTakeShardOperator(
    "millrace::take_shard(Tensor self, int dim, int chunk, int rank) -> Tensor",
    &take_shard_kernel);
const InternalOperator kGatherShardsOperator(
    "millrace::gather_shards(Tensor self, int dim, int chunk) -> Tensor", &gather_shards_kernel);

// Whether the operator reads only the dtype and the device of its first argument.
bool makes_new_tensor(const std::string& op) {
  return op == "aten::new_full" || op == "aten::new_empty" || op == "aten::new_zeros" ||
         op == "aten::new_ones";
}

class ShardRewriter {
 public:
  ShardRewriter(const ShardableGraphs& layer, const ShardRequest& request)
      : layer_(layer), whole_(layer.graphs), request_(request) {
    if (!request.forward_only) {
      result_.graphs = whole_;
    }
    result_.graphs.num_values = whole_.num_values;
    place(whole_.inputs, request.inputs);
    place(whole_.weights, request.weights);
    place(whole_.sums, request.weights);
  }

  ShardedGraphs run() {
    LayerGraphs& graphs = result_.graphs;
    rewrite(whole_.forward, graphs.forward, result_.forward_all_reduces);
    for (const GraphValue output : whole_.forward.outputs) {
      result_.outputs.push_back(request_.gathers_outputs ? Placement() : placement(output));
    }
    graphs.forward.outputs = placed(whole_.forward.outputs, result_.outputs);
    graphs.buffer_updates = placed(whole_.buffer_updates, {});
    if (!request_.forward_only) {
      place(whole_.gradients, result_.outputs);
      rewrite(whole_.input_gradient, graphs.input_gradient, result_.backward_all_reduces);
      graphs.input_gradient.outputs = placed(whole_.input_gradient.outputs, request_.inputs);
      rewrite(whole_.weight_gradient, graphs.weight_gradient, result_.backward_all_reduces);
      graphs.weight_gradient.outputs = placed(whole_.weight_gradient.outputs, request_.weights);
    }
    return std::move(result_);
  }

 private:
  void place(const GraphValues& values, const Placements& placements) {
    for (std::size_t i = 0; i < std::min(values.size(), placements.size()); ++i) {
      if (const Placement& each = placements[i]; each && values[i].defined()) {
        sharded_[values[i]] = *each;
      }
    }
  }

  Placement placement(GraphValue value) const {
    const auto found = sharded_.find(value);
    return found == sharded_.end() ? Placement() : found->second;
  }

  int64_t rank_of(GraphValue value) const {
    const auto found = layer_.shapes[0].find(value);
    return found == layer_.shapes[0].end() ? 0 : std::ssize(found->second);
  }

  void rewrite(const Graph& from, Graph& to, int& all_reduces) {
    to = {};
    graph_ = &to;
    all_reduces_ = &all_reduces;
    gathered_.clear();  // a later pass must not make an earlier one save whole tensors
    for (const GraphNode& node : from.nodes) {
      if (!continue_partial_sum(node)) {
        add(sharded(node));
      }
    }
  }

  GraphValue emit(const char* op, GraphList arguments) {
    graph_->nodes.push_back({op, std::move(arguments), {result_.graphs.new_value()}});
    return graph_->nodes.back().outputs.front();
  }

  GraphValue all_reduce(GraphValue partial) {
    ++*all_reduces_;
    return emit("millrace::all_reduce", {partial});
  }

  GraphValue whole(GraphValue value) {
    if (partial_.contains(value)) {
      return all_reduce(value);
    }
    const Placement own = placement(value);
    if (own && !gathered_.contains(value)) {
      ++result_.all_gathers;
      gathered_[value] = emit("millrace::gather_shards", {value, own->dim, own->chunk});
    }
    return own ? gathered_[value] : value;
  }

  GraphValue placed(GraphValue value, const Placement& wanted, int64_t rank) {
    if (!value.defined() || !wanted) {
      return whole(value);
    }
    if (placement(value) == wanted) {
      return value;
    }
    if (const auto weight = layer_.weight_behind(value, *wanted)) {
      result_.sliced_weights.insert(*weight);
    }
    return emit("millrace::take_shard", {whole(value), wanted->dim, wanted->chunk, rank});
  }

  // Values beyond the end of `wanted` become whole.
  GraphValues placed(GraphValues values, const Placements& wanted) {
    for (std::size_t i = 0; i < values.size(); ++i) {
      values[i] = placed(values[i], i < wanted.size() ? wanted[i] : Placement(), INT64_MAX);
    }
    return values;
  }

  void place_argument(GraphArgument& argument, const Placement& wanted, int64_t rank) {
    if (auto* value = std::get_if<GraphValue>(&argument.content)) {
      *value = placed(*value, wanted, rank);
    } else if (auto* items = std::get_if<GraphList>(&argument.content)) {
      for (GraphArgument& item : *items) {
        place_argument(item, wanted, rank);
      }
    } else if (auto* sizes = std::get_if<Dimensions>(&argument.content)) {
      if (const Placement own = placement(sizes->of)) {
        const auto dims = static_cast<std::size_t>(rank_of(sizes->of));
        const auto [begin, end] = covered_dims(*sizes, dims);
        const std::size_t dim = wrap_dim(own->dim, dims);
        sizes->of = begin <= dim && dim < end ? whole(sizes->of) : sizes->of;
      }
    }
  }

  // Returns the node as it runs on shards. Its first sharded operand decides how.
  ShardedNode sharded(const GraphNode& node) const {
    ShardedNode on_whole{node, Placements(node.arguments.size()), {}};
    for (std::size_t a = 0; a < node.arguments.size(); ++a) {
      for (const GraphValue value : values_in(node.arguments[a])) {
        const Placement own = placement(value);
        if (own && makes_new_tensor(node.op)) {
          on_whole.arguments[a] = own;
        } else if (own) {
          return shard_node(node, a, *own, layer_.shapes, request_.part, request_.parts)
              .value_or(on_whole);
        }
      }
    }
    return on_whole;
  }

  // Key and value are arguments 1 and 2, and their gradients the same results of the backward pass.
  void add_with_repeated_keys(ShardedNode shard) {
    const int64_t repeats = std::exchange(shard.key_repeats, 1);
    GraphNode& node = shard.node;
    std::map<GraphValue, GraphValue> repeated_gradients;
    for (const std::size_t i : {1U, 2U}) {
      node.arguments[i] =
          emit("aten::repeat_interleave.self_int", {whole(value_at(node, i)), repeats, 1, {}});
      if (node.outputs.size() > 2 && node.outputs[i].defined()) {
        const GraphValue repeated = result_.graphs.new_value();
        repeated_gradients[std::exchange(node.outputs[i], repeated)] = repeated;
      }
    }
    add(std::move(shard));
    for (const auto& [gradient, repeated] : repeated_gradients) {
      const GraphValue groups =
          emit("aten::unflatten.int", {whole(repeated), 1, GraphList{-1, repeats}});
      graph_->nodes.push_back(
          make_node("aten::sum.dim_IntList", {groups, GraphList{2}}, {gradient}));
    }
  }

  void add(ShardedNode shard) {
    if (shard.key_repeats > 1) {
      add_with_repeated_keys(std::move(shard));
      return;
    }
    GraphNode& node = shard.node;
    int64_t rank = 0;
    for (const GraphValue read : reads_of(node)) {
      rank = std::max(rank, rank_of(read));
    }
    for (std::size_t a = 0; a < node.arguments.size(); ++a) {
      place_argument(node.arguments[a], shard.arguments[a], rank);
    }
    place(node.outputs, shard.outputs);
    if (shard.is_partial) {
      add_partial(std::move(node));
    } else {
      graph_->nodes.push_back(std::move(node));
    }
  }

  // Adds a node whose result is a partial sum. One with a single use is all-reduced only there, so
  // that several may be added first.
  void add_partial(GraphNode node) {
    const GraphValue result = node.outputs.at(0);
    if (!layer_.only_user(result).empty()) {
      partial_.insert(result);
      graph_->nodes.push_back(std::move(node));
      return;
    }
    const GraphValue partial = result_.graphs.new_value();
    if (whole_.without_autocast.contains(result)) {
      result_.graphs.without_autocast.insert(partial);
    }
    node.outputs = {partial};
    graph_->nodes.push_back(std::move(node));
    all_reduce(partial);
    graph_->nodes.back().outputs = {result};
  }

  // Runs a linear operator on partial sums, if that may save an all-reduce. The input gradients of
  // the query, key and value projections thus share one.
  bool continue_partial_sum(const GraphNode& whole_node) {
    const bool adds = whole_node.op == "aten::add.Tensor";
    if (partial_.empty() || whole_node.outputs.empty() || (!adds && !is_reshape(whole_node.op))) {
      return false;
    }
    GraphNode node = whole_node;
    const auto is_partial = [&](std::size_t a) {
      return partial_.contains(node.arguments[a].value());
    };
    if (!adds && is_partial(0)) {
      place_argument(node.arguments[1], {}, 0);
    } else if (!adds || (!is_partial(0) && !is_partial(1))) {
      return false;
    } else if (!is_partial(0) || !is_partial(1)) {
      GraphArgument& other = node.arguments[is_partial(0) ? 1 : 0];
      const auto* value = other.as<GraphValue>();
      if (value == nullptr || placement(*value) ||
          layer_.only_user(node.outputs.at(0)) != node.op) {
        return false;
      }
      if (request_.part > 0) {
        other = emit("aten::zeros_like", {*value, {}, {}, {}, {}, {}});
      }
    }
    add_partial(std::move(node));
    return true;
  }

  const ShardableGraphs& layer_;
  const LayerGraphs& whole_;
  const ShardRequest& request_;
  ShardedGraphs result_;
  std::map<GraphValue, Sharding> sharded_;
  ValueSet partial_;
  // Of the graph that is being written.
  Graph* graph_ = nullptr;
  int* all_reduces_ = nullptr;
  std::map<GraphValue, GraphValue> gathered_;
};

}  // namespace

ShardableGraphs::ShardableGraphs(LayerGraphs layer_graphs, ShapePair value_shapes)
    : graphs(std::move(layer_graphs)), shapes(std::move(value_shapes)) {
  for (std::size_t w = 0; w < graphs.weights.size(); ++w) {
    weight_views_[graphs.weights[w]] = {w, false};
  }
  for (const GraphNode& node : graphs.forward.nodes) {
    const bool transposes = node.op == "aten::t";
    const GraphValues reads =
        transposes || node.op == "aten::_to_copy" ? reads_of(node) : GraphValues();
    if (reads.size() == 1 && node.outputs.size() == 1 && weight_views_.contains(reads[0])) {
      const auto [weight, is_transposed] = weight_views_[reads[0]];
      weight_views_[node.outputs[0]] = {weight, is_transposed != transposes};
    }
  }
  const UseDefIndex index(graphs);
  for (const GraphNode* node : all_nodes(graphs)) {
    for (const GraphValue value : reads_of(*node)) {
      if (index.has_one_use(value)) {
        only_users_[value] = node->op;
      }
    }
  }
}

std::optional<std::pair<std::size_t, Sharding>> ShardableGraphs::weight_behind(
    GraphValue value, Sharding sharding) const {
  const auto found = weight_views_.find(value);
  if (!value.defined() || found == weight_views_.end()) {
    return std::nullopt;
  }
  const auto [weight, is_transposed] = found->second;
  if (is_transposed && shapes[0].at(graphs.weights[weight]).size() == 2) {
    sharding.dim = sharding.dim == -1 ? -2 : sharding.dim == -2 ? -1 : sharding.dim;
  }
  return std::pair(weight, sharding);
}

std::string ShardableGraphs::only_user(GraphValue value) const {
  const auto found = only_users_.find(value);
  return found == only_users_.end() ? "" : found->second;
}

ShardedGraphs shard_graphs(const ShardableGraphs& layer, const ShardRequest& request) {
  return ShardRewriter(layer, request).run();
}

}  // namespace millrace::internal
