#include "millrace/methods/flexflow/flexflow.h"

#include <fmt/format.h>

#include <algorithm>
#include <utility>

#include "millrace/base/error.h"
#include "millrace/methods/flexflow/layer_search.h"
#include "millrace/methods/flexflow/soap_search.h"
#include "millrace/planning/schedule/split.h"
#include "millrace/planning/sim/split.h"

namespace millrace::internal {
namespace {

// Work that a search may do, seconds on most machines. It ends searches at the same proposal
// everywhere, which processes that plan alike count on. No clock may end a search.
constexpr int64_t kTasksOverStages = 4'000'000;
constexpr int64_t kTasksOverStrategies = 8'000'000;
constexpr int64_t kProposalsAnOperator = 1000;
// Layers x workers up to which PipeDream's plan, which is planned at once, is a start, too.
constexpr int64_t kPipedreamAtMost = 20'000;

// The best of data parallel, one worker and `more`.
SoapStages best_start(const SoapProblem& problem, std::optional<SoapStages> more = {}) {
  const int num_operators = static_cast<int>(problem.operators.size());
  std::vector<SoapStages> starts = {{{num_operators}, {problem.most_samples}},
                                    {{num_operators}, {1}}};
  if (more) {
    starts.push_back(std::move(*more));
  }
  std::vector<double> costs_s;
  for (const SoapStages& start : starts) {
    costs_s.push_back(TaskGraph(problem, strategy_of(problem, start)).cost_s());
  }
  return starts[std::min_element(costs_s.begin(), costs_s.end()) - costs_s.begin()];
}

std::optional<SoapStages> pipedream_stages(const SoapProblem& problem, const PlanRequest& request) {
  if (static_cast<int64_t>(request.profile.layers.size()) * request.workers > kPipedreamAtMost) {
    return std::nullopt;
  }
  try {
    return stages_of(problem, request.profile, find_planner("pipedream").make(request));
  } catch (const Error& error) {
    if (error.code() != ErrorCode::kInvalidArgument) {
      throw;
    }
    return std::nullopt;  // nothing of its family fits in memory, which is not asked for here
  }
}

// Numbers of parts above 1 that divide the workers.
std::vector<int> offered_parts(const PlanRequest& request) {
  std::vector<int> offered;
  for (int parts = 2; request.splits && parts <= request.workers; ++parts) {
    // Meetings are timed on the first replica's devices, so all must lie in the network alike.
    int devices = 1;
    bool alike = request.workers % parts == 0;
    for (const NetworkLevel& level : request.cluster.levels) {
      devices *= level.size;
      alike = alike && (devices >= request.workers || devices % parts == 0 || parts % devices == 0);
    }
    if (alike) {
      offered.push_back(parts);
    }
  }
  return offered;
}

// Equal strategies differ by the rounding of their tasks, and the simpler plan comes first.
void keep_faster_plan(std::optional<Plan> candidate, Plan& plan) {
  if (candidate && candidate->objective_s < plan.objective_s * (1 - 1e-6)) {
    plan = std::move(*candidate);
  }
}

// Stages whose groups shard every layer that they can.
std::optional<Plan> search_sharded_stages(const PlanRequest& request, int parts,
                                          const SearchLimits& limits) {
  if (std::ranges::none_of(request.profile.layers,
                           [parts](const LayerProfile& layer) { return layer.can_split(parts); })) {
    return std::nullopt;
  }
  const SoapProblem problem =
      soap_problem(profile_of_part(request.profile, parts, request.cluster),
                   cluster_of_replicas(request.cluster, parts), request.workers / parts);
  const SearchResult found = search_stages(problem, best_start(problem), limits);
  Plan plan =
      split_plan(plan_of(problem, request.profile, stages_of(problem, found.best).value()), parts);
  plan.objective_s = found.best_s;
  return plan;
}

// Of one among `searches` that share the work.
SearchLimits shared_limits(const Profile& profile, int64_t tasks, int64_t searches) {
  return {.proposals = kProposalsAnOperator * std::ssize(profile.layers) / searches,
          .simulated_tasks = tasks / searches};
}

void try_splits(const PlanRequest& request, bool free_placement, Plan& plan) {
  const std::vector<int> offered = offered_parts(request);
  for (const int parts : offered) {
    SearchLimits limits = shared_limits(request.profile, kTasksOverStages, std::ssize(offered));
    keep_faster_plan(search_sharded_stages(request, parts, limits), plan);
    limits = shared_limits(request.profile, kTasksOverStrategies, std::ssize(offered));
    limits.free_placement = free_placement;
    keep_faster_plan(
        search_layer_splits(request.profile, request.cluster, request.workers, parts, limits),
        plan);
  }
}

}  // namespace

Plan plan_by_flexflow(const PlanRequest& request, const char* name, bool free_placement) {
  if (request.stages || !request.replicas.empty() || request.straight) {
    throw Error(
        ErrorCode::kInvalidArgument,
        fmt::format("planner `{}` chooses stages and replicas itself, found stages, replicas or "
                    "straight; remove these settings or use planner `pipedream`",
                    name));
  }
  const SoapProblem problem = soap_problem(request.profile, request.cluster, request.workers);
  const SoapStages start = best_start(problem, pipedream_stages(problem, request));

  SearchLimits limits;
  limits.proposals = kProposalsAnOperator * static_cast<int64_t>(problem.operators.size());
  limits.simulated_tasks = kTasksOverStages;
  const SearchResult staged = search_stages(problem, start, limits);
  Plan plan = plan_of(problem, request.profile, stages_of(problem, staged.best).value());
  plan.objective_s = staged.best_s;
  try_splits(request, free_placement, plan);
  if (plan.layer_splits.empty() && problem.operators.size() < request.profile.layers.size()) {
    plan.notes.push_back(
        fmt::format("{} layers were planned as {} operators by merging adjacent layers; the layers "
                    "of one operator are parallelized in the same way",
                    request.profile.layers.size(), problem.operators.size()));
  }
  return plan;
}

Plan with_layer_splits(Plan plan, const PlanRequest& request) {
  SearchLimits limits = shared_limits(request.profile, kTasksOverStrategies, 1);
  limits.free_placement = plan.planner == "flexflow-free";
  Plan best = plan;
  keep_faster_plan(search_layer_splits(request.profile, request.cluster, request.workers,
                                       plan.split_parts, limits),
                   best);
  plan.stages = std::move(best.stages);
  plan.layer_splits = std::move(best.layer_splits);
  plan.objective_s = best.objective_s;
  plan.minibatch_s = pipedream_minibatch_s(plan, request.profile, request.cluster);
  return plan;
}

}  // namespace millrace::internal
