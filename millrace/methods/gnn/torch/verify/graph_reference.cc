// How `millrace verify` uses the GraphOracle.
#include <fmt/format.h>

#include <cstdint>
#include <memory>
#include <optional>
#include <string>

#include "millrace/methods/gnn/graph_options.h"
#include "millrace/methods/gnn/sampling/order.h"
#include "millrace/methods/gnn/sampling/sampler.h"
#include "millrace/methods/gnn/torch/method_data.h"
#include "millrace/methods/gnn/torch/prepare/graph_planning.h"
#include "millrace/methods/gnn/torch/verify/graph_oracle.h"
#include "millrace/tools/verify/hooks.h"
#include "millrace/tools/verify/internal/oracle_parts.h"
#include "millrace/tools/verify/internal/verified_run.h"
#include "millrace/tools/verify/oracle.h"

namespace millrace {
namespace internal {
namespace {

void check_graph_supported(const VerifiedRun& run) {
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

// The oracle's gradients, and the updates that an optimizer of its own makes of them.
class GraphReference {
 public:
  explicit GraphReference(const VerifiedRun& run);

  std::string text() const;
  // Called for every step in order, with all weights in model order. The facts have one stage.
  StepFacts step(int64_t step, const Tensors& weights);

 private:
  GraphGradients sampled_step(int64_t step, const Tensors& weights);

  const VerifiedRun& run_;
  std::optional<GraphOracle> oracle_;        // of a full-graph method
  std::optional<gnn::TrainingOrder> order_;  // under sampling
  Stage whole_;
  std::unique_ptr<Optimizer> optimizer_;
};

GraphReference::GraphReference(const VerifiedRun& run)
    : run_(run),
      whole_(run.job.model(), 0, static_cast<int>(run.job.model().layers.size())),
      optimizer_(make_optimizer(run.job.config.train, flat_layout(whole_))) {
  const gnn::Graph& graph = *gnn::graph_of(*run.job.data().train);
  const TrainConfig& train = run.job.config.train;
  if (graph_plan_of(run.job.plan).is_full_graph()) {
    oracle_.emplace(run.job.model(), graph, graph_plan_of(run.job.plan), division_of(run.job),
                    train.seed);
  } else {
    order_.emplace(graph, graph_options_of(run.job.config).ordering, train.batch, train.seed,
                   train.drop_last);
  }
}

std::string GraphReference::text() const {
  if (!oracle_) {
    return "one process, each step's sampled blocks as one batch by autograd, from equal weights";
  }
  std::string text = "one process, the whole graph by autograd, from equal weights each step";
  const GraphPlan plan = graph_plan_of(run_.job.plan);
  if (plan.method == GraphMethod::kPipeGcn) {
    text += fmt::format(", boundary rows and their gradients one step old, smoothing {}",
                        to_string(plan.smoothing));
  } else if (division_of(run_.job).num_chunks > 1) {
    text += ", rows of later chunks and their gradients one step old";
  }
  return text;
}

GraphGradients GraphReference::sampled_step(int64_t step, const Tensors& weights) {
  const gnn::Graph& graph = *gnn::graph_of(*run_.job.data().train);
  const RunConfig& config = run_.job.config;
  LayerContext context{.seed = config.train.seed, .step = run_.first_step + step};
  gnn::NeighbourSampler sampler(graph.neighbours, run_.job.model().num_hops(),
                                graph_options_of(config).fanouts, context.seed);
  context.method_data = sampler.blocks(order_->step(context.step), context.step);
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

WholeModelReference graph_reference(const VerifiedRun& run) {
  const auto reference = std::make_shared<GraphReference>(run);
  return {reference->text(), [reference](int64_t step, const Tensors& weights) {
            return reference->step(step, weights);
          }};
}

// Joins the batch's nodes in a row.
void add_path_block(Batch& batch, int64_t nodes) {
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
  batch.method_data = gnn::Blocks{block};
}

}  // namespace
}  // namespace internal

extern const VerifyHooks kGraphVerifyHooks = {
    .applies =
        [](const ResolvedRun& job) {
          return graph_plan_of(job.plan).method != GraphMethod::kNoGraph;
        },
    .step_is_epoch = [](const ResolvedRun& job) { return graph_plan_of(job.plan).is_full_graph(); },
    .check_supported = internal::check_graph_supported,
    .reference = internal::graph_reference,
    .shared_with_run = "the optimizer's formula and the division or sampling of nodes",
    .complete_batch = internal::add_path_block};

}  // namespace millrace
