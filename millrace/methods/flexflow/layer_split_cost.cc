// The cost of a plan's layer_splits (sim/split.h). A stage's passes take what its task graph takes,
// and its parameters are those of the rank that holds most.
#include <fmt/format.h>

#include <algorithm>
#include <vector>

#include "millrace/base/error.h"
#include "millrace/methods/flexflow/task_graph.h"
#include "millrace/planning/sim/split.h"

namespace millrace {
namespace {

constexpr int kMostSimulatedParts = 4096;  // the links of all pairs are tabulated

// Each layer takes what its largest part takes. The stage's transfers and waits are then spread
// over the layers in proportion.
void set_split_times(const internal::SoapProblem& problem, const internal::Strategy& strategy,
                     Profile& part) {
  double forward_s = 0;
  double backward_s = 0;
  for (int op = 0; op < std::ssize(strategy); ++op) {
    LayerProfile& layer = part.layers[problem.operators[op].layers.front()];
    const internal::TaskCost cost = internal::task_cost(problem, op, strategy[op]);
    const double fixed_s =
        layer.fixed_share * layer.compute_s() / cost.shards + cost.weight_gradient.messages_s;
    layer.forward_s = cost.forward.total_s();
    layer.input_gradient_s = cost.input_gradient.total_s();
    layer.weight_gradient_s = cost.weight_gradient.total_s();
    layer.fixed_share = fixed_s > 0 ? std::min(1.0, fixed_s / layer.compute_s()) : 0;
    layer.update_s /= cost.shards;
    layer.parameter_bytes = (layer.parameter_bytes + cost.shards - 1) / cost.shards;
    for (int64_t* bytes : {&layer.output_bytes, &layer.stash_bytes, &layer.kept_bytes,
                           &layer.shared_stash_bytes, &layer.workspace_bytes}) {
      *bytes /= strategy[op].degrees.sequence;
    }
    forward_s += layer.forward_s;
    backward_s += layer.backward_s();
  }
  const internal::TaskGraph graph(problem, strategy);
  const double forward_factor = forward_s > 0 ? graph.forward_s() / forward_s : 0;
  const double backward_factor =
      backward_s > 0 ? (graph.cost_s() - graph.forward_s()) / backward_s : 0;
  for (const internal::SoapOperator& op : problem.operators) {
    LayerProfile& layer = part.layers[op.layers.front()];
    layer.forward_s *= forward_factor;
    layer.input_gradient_s *= backward_factor;
    layer.weight_gradient_s *= backward_factor;
  }
}

void keep_weights_of_fullest_rank(const internal::SoapProblem& problem, const LayerSplits& splits,
                                  Profile& part) {
  const auto holds = [&splits](const LayerProfile& layer, int rank) {
    const LayerSplit split = split_of(splits, layer.name);
    return split.keeps_weights_everywhere() || layer.tiles.is_tied || split.task_of(rank) >= 0;
  };
  std::vector<int64_t> bytes(static_cast<std::size_t>(problem.num_devices));
  for (const internal::SoapOperator& op : problem.operators) {
    for (int rank = 0; rank < problem.num_devices; ++rank) {
      bytes[rank] += holds(op.profile, rank) ? part.layers[op.layers.front()].parameter_bytes : 0;
    }
  }
  const auto fullest = static_cast<int>(std::ranges::max_element(bytes) - bytes.begin());
  for (const internal::SoapOperator& op : problem.operators) {
    if (!holds(op.profile, fullest)) {
      part.layers[op.layers.front()].parameter_bytes = 0;
      part.layers[op.layers.front()].update_s = 0;
    }
  }
}

}  // namespace

Profile profile_of_task_graphs(const Profile& profile, const Plan& plan, const Cluster& cluster) {
  const int parts = plan.split_parts;
  if (const int most = std::min(cluster.num_devices(), kMostSimulatedParts); parts > most) {
    throw Error(
        ErrorCode::kInvalidArgument,
        fmt::format("with layer_splits on this cluster, split_parts must be at most {}, found {}",
                    most, parts));
  }
  Profile part = profile;
  for (const PlanStage& stage : plan.stages) {
    const internal::SoapProblem problem =
        internal::group_problem(profile, stage.layers, cluster, parts);
    internal::Strategy strategy;
    for (const internal::SoapOperator& op : problem.operators) {
      strategy.push_back(
          internal::configuration_of(split_of(plan.layer_splits, op.profile.name), parts));
    }
    set_split_times(problem, strategy, part);
    keep_weights_of_fullest_rank(problem, plan.layer_splits, part);
  }
  for (LayerProfile& layer : part.layers) {
    layer.block = {};
    layer.tiles = {};
    layer.most_parts = 1;
  }
  return part;
}

}  // namespace millrace
