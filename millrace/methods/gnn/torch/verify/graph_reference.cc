#include "millrace/methods/gnn/torch/verify/graph_reference.h"

#include <fmt/format.h>

#include "millrace/methods/gnn/sampling/sampler.h"
#include "millrace/verify/internal/oracle_parts.h"

namespace millrace::internal {

void check_graph_supported(const VerifiedRun& run) {
  if (!run.is_graph()) {
    return;
  }
  if (run.needs_rule_oracle()) {
    throw Error(ErrorCode::kUnsupported,
                "verify supports graph networks only with rule bsp; set rule = \"bsp\"")
        .at_key("parallel.rule");
  }
  if (!has_graph_oracle(run.job.model())) {
    throw Error(ErrorCode::kUnsupported,
                fmt::format("verify has no reference for the graph model {}; it needs a chain of "
                            "node_layer()s with the loss node_cross_entropy()",
                            run.job.model().name))
        .at_key("model");
  }
  for (int s = 0; s < run.job.plan.num_stages(); ++s) {
    if (run.codec_error(s).encodings > 0) {
      throw Error(ErrorCode::kUnsupported,
                  "verify does not support a codec on a graph; set codec = \"none\", or leave out "
                  "--as-configured")
          .at_key("parallel.codec");
    }
  }
}

GraphReference::GraphReference(const VerifiedRun& run)
    : run_(run),
      whole_(run.job.model(), 0, static_cast<int>(run.job.model().layers.size())),
      optimizer_(make_optimizer(run.job.config.train, flat_layout(whole_))) {
  const gnn::Graph& graph = *run.job.data().train->graph();
  const TrainConfig& train = run.job.config.train;
  if (run.is_full_graph()) {
    oracle_.emplace(run.job.model(), graph, run.job.plan.graph, *run.job.division, train.seed);
  } else {
    order_.emplace(graph, run.job.config.graph.ordering, train.batch, train.seed, train.drop_last);
  }
}

std::string GraphReference::text() const {
  if (!oracle_) {
    return "one process, each step's sampled blocks as one batch by autograd, from equal weights";
  }
  std::string text = "one process, the whole graph by autograd, from equal weights each step";
  const GraphPlan& plan = run_.job.plan.graph;
  if (plan.method == GraphMethod::kPipeGcn) {
    text += fmt::format(", boundary rows and their gradients one step old, smoothing {}",
                        to_string(plan.smoothing));
  } else if (run_.job.division->num_chunks > 1) {
    text += ", rows of later chunks and their gradients one step old";
  }
  return text;
}

GraphGradients GraphReference::sampled_step(int64_t step, const Tensors& weights) {
  const gnn::Graph& graph = *run_.job.data().train->graph();
  const RunConfig& config = run_.job.config;
  LayerContext context{.seed = config.train.seed, .step = run_.first_step + step};
  gnn::NeighbourSampler sampler(graph.neighbours, run_.job.model().num_hops(), config.graph.fanouts,
                                context.seed);
  context.blocks = sampler.blocks(order_->step(context.step), context.step);
  return sampled_graph_step(run_.job.model(), graph, context, weights);
}

StepFacts GraphReference::step(int64_t step, const Tensors& weights) {
  const GraphGradients result = oracle_ ? oracle_->step(weights) : sampled_step(step, weights);
  StepFacts facts;
  facts.loss_sum = result.loss_sum;
  StageFacts& all = facts.stages[0];
  all.gradients = result.gradients;
  at::Tensor flat = flat_of(whole_, weights);
  at::Tensor mean = flat_of(whole_, result.gradients);
  const double clip = clip_of(run_.job.config.train.clip_norm, mean, 1);
  optimizer_->update(flat, flat, mean, {.samples = 1, .lr = run_.lr(step), .clip = clip});
  append_parameters(whole_, flat, 1.0, all.weights);
  return facts;
}

std::shared_ptr<const gnn::Block> path_block(int64_t nodes) {
  auto block = std::make_shared<gnn::Block>();
  for (gnn::Node node = 0; node < nodes; ++node) {
    for (const gnn::Node neighbour : {node - 1, node + 1}) {
      if (neighbour >= 0 && neighbour < nodes) {
        block->neighbours.columns.push_back(neighbour);
      }
    }
    block->neighbours.offsets.push_back(std::ssize(block->neighbours.columns));
    block->sources.push_back(node);
    block->degrees.push_back(static_cast<gnn::Node>(block->neighbours.degree(node)));
  }
  block->transposed = block->neighbours;
  return block;
}

}  // namespace millrace::internal
