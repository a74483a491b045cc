#include "millrace/methods/flexflow/layer_search.h"

#include <algorithm>
#include <utility>
#include <vector>

#include "millrace/methods/flexflow/soap_stages.h"
#include "millrace/methods/flexflow/task_graph.h"
#include "millrace/planning/schedule/split.h"
#include "millrace/planning/sim/split.h"

namespace millrace::internal {
namespace {

// An edge of the task graph may have a transfer for every pair of ranks.
constexpr int kMostSearchedParts = 64;
constexpr int64_t kMostGroupTransfers = 2'000'000;
constexpr int64_t kStartingCuts = 16;

// The best strategy that splits the first layers by one other dimension, and the rest by channels.
Strategy best_group_start(const SoapProblem& problem) {
  const int parts = problem.num_devices;
  const int64_t layers = std::ssize(problem.operators);
  Strategy best = data_parallel_strategy(problem);
  double best_s = TaskGraph(problem, best).cost_s();
  for (const Degrees& first : {Degrees{.samples = parts}, Degrees{.rows = parts},
                               Degrees{.columns = parts}, Degrees{.sequence = parts}}) {
    for (int64_t cut = 0; cut <= layers; cut += layers / kStartingCuts + 1) {
      Strategy strategy;
      for (int64_t l = 0; l < layers; ++l) {
        strategy.push_back(nearest_choice(
            problem.operators[l], {.degrees = l < cut ? first : Degrees{.channels = parts}}));
      }
      if (const double cost_s = TaskGraph(problem, strategy).cost_s(); cost_s < best_s) {
        best_s = cost_s;
        best = std::move(strategy);
      }
    }
  }
  return best;
}

Profile profile_of_replica(const Profile& profile, int replicas) {
  const int64_t samples = profile.samples_per_microbatch;
  Profile own = with_samples(profile, (samples + replicas - 1) / replicas);
  for (LayerProfile& layer : own.layers) {
    layer.forward_flops *=
        static_cast<double>(own.samples_per_microbatch) / static_cast<double>(samples);
  }
  return own;
}

SoapStages single_stage_of(const SoapProblem& problem) {
  return {{static_cast<int>(problem.operators.size())}, {problem.most_samples}};
}

}  // namespace

std::optional<Plan> search_layer_splits(const Profile& profile, const Cluster& cluster, int workers,
                                        int parts, const SearchLimits& limits) {
  if (parts > kMostSearchedParts ||
      std::ssize(profile.layers) * parts * parts > kMostGroupTransfers) {
    return std::nullopt;
  }
  const Cluster places = cluster_of_replicas(cluster, parts);
  const SoapProblem whole = soap_problem(profile, places, workers / parts);
  Plan plan = split_plan(plan_of(whole, profile, single_stage_of(whole)), parts);
  const SoapProblem group = group_problem(profile_of_replica(profile, whole.most_samples),
                                          layer_names(profile), cluster, parts);
  const Strategy best = search_strategies(group, best_group_start(group), limits).best;
  for (std::size_t l = 0; l < best.size(); ++l) {
    if (LayerSplit split = layer_split_of(best[l], parts); !split.is_replicated()) {
      plan.layer_splits[profile.layers[l].name] = std::move(split);
    }
  }
  if (plan.layer_splits.empty()) {
    return std::nullopt;
  }
  const SoapProblem problem =
      soap_problem(profile_of_part(profile, plan, cluster), places, workers / parts);
  plan.objective_s = TaskGraph(problem, strategy_of(problem, single_stage_of(problem))).cost_s();
  return plan;
}

}  // namespace millrace::internal
