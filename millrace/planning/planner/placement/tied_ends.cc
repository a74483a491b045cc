#include "millrace/planning/planner/placement/tied_ends.h"

#include <algorithm>
#include <string>
#include <utility>
#include <vector>

#include "millrace/planning/planner/placement/layer_placement.h"
#include "millrace/planning/schedule/placed_schedules.h"

namespace millrace::internal {
namespace {

constexpr int kMostPlacedWorkers = 16;  // place_layers() simulates moves between all pairs

int first_rank_with(const Plan& plan, const std::string& layer) {
  return std::ranges::find_if(plan.stages,
                              [&layer](const PlanStage& stage) {
                                return std::ranges::count(stage.layers, layer) > 0;
                              })
      ->ranks.front();
}

double seconds_between_processes(const PlanRequest& request, int from, int to, int64_t bytes) {
  const std::vector<int>& processes = request.run.node_of_rank;
  return processes.at(from) == processes.at(to)
             ? 0
             : static_cast<double>(bytes) / request.cluster.bandwidth_between(from, to);
}

// Whether the request allows one pipeline through all workers, with one stage more than workers.
// A list of replicas per stage fixes the number of stages too.
bool allows_one_pipeline(const PlanRequest& request) {
  return request.workers <= kMostPlacedWorkers && !request.stages &&
         (request.replicas.empty() || request.replicas == std::vector{1});
}

}  // namespace

double tied_transfer_s(const Plan& plan, const PlanRequest& request) {
  double seconds = 0;
  for (const TiedWeight& tie : request.run.ties) {
    seconds += seconds_between_processes(request, first_rank_with(plan, tie.owner),
                                         first_rank_with(plan, tie.user), tie.bytes);
  }
  return seconds;
}

std::optional<Plan> plan_with_tied_ends_together(const Plan& plan, const PlanRequest& request) {
  if (request.run.ties.empty() || !allows_one_pipeline(request)) {
    return std::nullopt;
  }
  const std::vector<std::string> layers = layer_names(request.profile);
  const auto index_of = [&layers](const std::string& name) {
    return static_cast<int>(std::ranges::find(layers, name) - layers.begin());
  };
  const TiedWeight& tie = *std::ranges::max_element(request.run.ties, {}, [&](const auto& each) {
    return std::pair(each.bytes, index_of(each.user));
  });
  const int first_layers = index_of(tie.owner) + 1;
  const int between = index_of(tie.user) - first_layers;
  PlanRanking ranking(request);
  const double step_s = ranking.simulate(plan).step_s;
  const double saved_s = seconds_between_processes(request, 0, request.workers - 1, tie.bytes);
  if (between < request.workers - 1 || saved_s < kEquallyFast * step_s) {
    return std::nullopt;
  }
  PlanRequest of_ends = request;
  of_ends.schedule = kPlacedOneFOneB;
  of_ends.placement = {.first_layers = first_layers,
                       .last_layers = static_cast<int>(layers.size()) - index_of(tie.user)};
  const Plan placed = place_layers(of_ends).plan;
  Plan together = plan;
  together.stages = placed.stages;
  together.schedule = placed.schedule;
  together.microbatches = placed.microbatches;
  together.recompute = placed.recompute;
  together.minibatch_s = together.objective_s = 0;  // their formulas assume one stage per rank
  together.notes.clear();
  const std::optional<SimulatedPlan> found = ranking.try_plan(together);
  const bool is_better = found && found->fits() && ranking.chosen().plan == found->plan;
  return is_better ? std::optional(together) : std::nullopt;
}

}  // namespace millrace::internal
