#include "millrace/methods/gnn/torch/verify/graph_oracle.h"

#include <ATen/ops/cat.h>
#include <ATen/ops/empty.h>
#include <ATen/ops/zeros.h>
#include <torch/csrc/autograd/autograd.h>

#include <functional>
#include <numeric>
#include <span>
#include <string_view>
#include <vector>

#include "millrace/methods/gnn/graph_plan.h"
#include "millrace/methods/gnn/torch/method_data.h"
#include "millrace/methods/gnn/torch/model/gnn_layers.h"
#include "millrace/methods/gnn/torch/verify/graph_formulas.h"

namespace millrace {
namespace {

at::Tensor features_in_float64(const gnn::Graph& graph, std::span<const gnn::Node> nodes) {
  const at::Tensor features = at::empty({std::ssize(nodes), graph.features->width()}, at::kFloat);
  graph.features->read(nodes, features.data_ptr<float>());
  return features.to(at::kDouble);
}

Tensors float64_leaves(const Tensors& weights) {
  Tensors leaves;
  for (const at::Tensor& weight : weights) {
    leaves.push_back(weight.detach().to(at::kDouble).clone().requires_grad_());
  }
  return leaves;
}

// Returns a layer's edges, and may append stale rows to its input.
using LayerEdges = std::function<internal::ReferenceEdges(std::size_t layer, at::Tensor& input)>;

at::Tensor reference_logits(const Model& model, const LayerContext& context, at::Tensor h,
                            const Tensors& weights, const LayerEdges& edges_of) {
  at::Tensor h0;
  auto next_weight = weights.begin();
  for (std::size_t l = 0; l < model.layers.size(); ++l) {
    const auto& layer = dynamic_cast<const NodeLayer&>(*model.layers[l]);
    const Tensors own(next_weight, next_weight + std::ssize(layer.parameters()));
    next_weight += std::ssize(own);
    if (layer.hop() == 0) {
      h0 = h;
    }
    const internal::ReferenceEdges edges = edges_of(l, h);
    h = internal::reference_layer(layer.spec(), edges, h, h0, own, context.draws(layer.name()));
  }
  return h;
}

// The sum of the losses of `nodes`, whose logits are the given `rows`.
at::Tensor loss_of_nodes(const gnn::Graph& graph, std::span<const gnn::Node> nodes,
                         const at::Tensor& logits, std::span<const gnn::Node> rows) {
  const at::Tensor places = at::empty({std::ssize(nodes)}, at::kLong);
  int64_t* place = places.data_ptr<int64_t>();
  for (std::size_t i = 0; i < nodes.size(); ++i) {
    place[i] = rows[i] * logits.size(1) + graph.labels[nodes[i]];
  }
  return logits.log_softmax(1).flatten().index_select(0, places).sum().neg();
}

GraphGradients mean_gradients(const at::Tensor& loss, at::TensorList of_sum, std::size_t samples) {
  GraphGradients result;
  result.loss_sum = loss.item<double>();
  for (const at::Tensor& gradient : of_sum) {
    result.gradients.push_back(gradient.div(static_cast<double>(samples)));
  }
  return result;
}

std::vector<gnn::Node> first_node_numbers(int64_t count) {
  std::vector<gnn::Node> numbers(count);
  std::iota(numbers.begin(), numbers.end(), 0);
  return numbers;
}

internal::EdgeIsStale staleness_rule(const GraphPlan& plan, const gnn::Division& division,
                                     uint64_t seed, int64_t step) {
  const int chunks = division.num_chunks;
  if (plan.method == GraphMethod::kPipeGcn) {
    return [&division, chunks](gnn::Node target, gnn::Node source) {
      return division.part[source] / chunks != division.part[target] / chunks;
    };
  }
  std::vector<int> turn(chunks);
  const std::vector<int> order = gnn::chunk_order(chunks, plan.shuffle_chunks, seed, step);
  for (int k = 0; k < chunks; ++k) {
    turn[order[k]] = k;
  }
  return [&division, chunks, turn](gnn::Node target, gnn::Node source) {
    return turn[division.part[source] % chunks] > turn[division.part[target] % chunks];
  };
}

}  // namespace

struct GraphOracle::Pass {
  at::Tensor loss;
  // The loss, plus each input times the stale gradient that is to reach it.
  at::Tensor objective;
  // The input of each layer with a history, and the leaf that stood for its stale rows.
  Tensors fresh;
  Tensors stale;
};

bool has_graph_oracle(const Model& model) {
  for (int l = 0; l < std::ssize(model.layers); ++l) {
    if (dynamic_cast<const NodeLayer*>(model.layers[l].get()) == nullptr ||
        model.inputs_of(l) != std::vector<int>{l == 0 ? kModelInput : l - 1}) {
      return false;
    }
  }
  return std::string_view(model.loss->kind()) == node_cross_entropy()->kind();
}

GraphGradients sampled_graph_step(const Model& model, const gnn::Graph& graph,
                                  const LayerContext& context, const Tensors& weights) {
  const auto edges_of = [&](std::size_t l, at::Tensor& /*input*/) {
    const gnn::Block& block =
        *gnn::blocks_of(context).at(dynamic_cast<const NodeLayer&>(*model.layers[l]).spec().hop);
    return internal::reference_edges(graph.neighbours, block.sources, block.neighbours,
                                     block.num_sources() <= kDenseOracleNodes);
  };
  const Tensors leaves = float64_leaves(weights);
  const at::Tensor logits = reference_logits(
      model, context, features_in_float64(graph, gnn::blocks_of(context).front()->sources), leaves,
      edges_of);
  const gnn::Block& last = *gnn::blocks_of(context).back();
  const std::vector<gnn::Node> rows = first_node_numbers(last.num_targets());
  const at::Tensor loss =
      loss_of_nodes(graph, std::span(last.sources).first(rows.size()), logits, rows);
  return mean_gradients(loss, torch::autograd::grad({loss}, leaves), rows.size());
}

GraphOracle::GraphOracle(const Model& model, const gnn::Graph& graph, const GraphPlan& plan,
                         const gnn::Division& division, uint64_t seed, int64_t dense_nodes)
    : model_(model),
      graph_(graph),
      plan_(plan),
      division_(division),
      seed_(seed),
      dense_(graph.num_nodes() <= dense_nodes),
      nodes_(first_node_numbers(graph.num_nodes())),
      features_(features_in_float64(graph, nodes_)) {
  MILLRACE_CHECK(has_graph_oracle(model) && plan.is_full_graph());
  for (std::size_t l = 1; l < model.layers.size(); ++l) {
    if (plan.method != GraphMethod::kPartition && model.layers[l]->hop() >= 0) {
      histories_.emplace(l, History());
    }
  }
}

GraphOracle::Pass GraphOracle::forward(const Tensors& weights) const {
  Pass pass;
  pass.objective = at::zeros({}, at::kDouble);
  const auto edges_of = [&](std::size_t l, at::Tensor& input) {
    internal::EdgeIsStale is_stale;
    if (histories_.contains(l)) {
      const History& history = histories_.at(l);
      const at::Tensor stale = at::zeros(input.sizes(), at::kDouble);
      if (step_ > 0) {
        stale.copy_(history.embeddings);
        pass.objective = pass.objective.add(input.mul(history.gradients).sum());
      }
      pass.fresh.push_back(input.detach());
      pass.stale.push_back(stale.requires_grad_());
      input = at::cat({input, stale});
      is_stale = staleness_rule(plan_, division_, seed_, step_);
    }
    return internal::reference_edges(graph_.neighbours, nodes_, graph_.neighbours, dense_,
                                     is_stale);
  };
  const at::Tensor logits =
      reference_logits(model_, {.seed = seed_, .step = step_}, features_, weights, edges_of);
  pass.loss = loss_of_nodes(graph_, graph_.train, logits, graph_.train);
  pass.objective = pass.objective.add(pass.loss);
  return pass;
}

void GraphOracle::remember(at::Tensor& history, const at::Tensor& newest, bool smooths) const {
  history = smooths && history.defined() ? history.mul(plan_.gamma).add(newest.mul(1 - plan_.gamma))
                                         : newest;
}

GraphGradients GraphOracle::step(const Tensors& weights) {
  Tensors leaves = float64_leaves(weights);
  const Pass pass = forward(leaves);
  leaves.insert(leaves.end(), pass.stale.begin(), pass.stale.end());
  const Tensors gradients = torch::autograd::grad({pass.objective}, leaves);
  std::size_t k = 0;
  for (auto& [layer, history] : histories_) {
    remember(history.embeddings, pass.fresh[k], plan_.smooths_features());
    remember(history.gradients, gradients[weights.size() + k], plan_.smooths_gradients());
    ++k;
  }
  ++step_;
  return mean_gradients(pass.loss, at::TensorList(gradients).slice(0, weights.size()),
                        graph_.train.size());
}

}  // namespace millrace
