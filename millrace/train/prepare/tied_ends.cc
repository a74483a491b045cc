#include "millrace/train/prepare/tied_ends.h"

#include <algorithm>
#include <string>
#include <utility>
#include <vector>

#include "millrace/planner/layer_placement.h"
#include "millrace/planner/memory/fit.h"
#include "millrace/schedule/placed_schedules.h"

namespace millrace::internal {
namespace {

constexpr int kMostPlacedWorkers = 16;  // place_layers() simulates moves between all pairs
constexpr double kLeastGainOfTiedEnds = 0.02;

int first_rank_with(const Plan& plan, const std::string& layer) {
  return std::ranges::find_if(plan.stages,
                              [&layer](const PlanStage& stage) {
                                return std::ranges::count(stage.layers, layer) > 0;
                              })
      ->ranks.front();
}

double seconds_between_processes(const PlanRequest& request, const World& world, int from, int to,
                                 int64_t bytes) {
  return world.process_of(from) == world.process_of(to)
             ? 0
             : static_cast<double>(bytes) / request.cluster.bandwidth_between(from, to);
}

// Whether the request allows one pipeline through all workers, with one stage more than workers.
// A list of replicas per stage fixes the number of stages too.
bool allows_one_pipeline(const PlanRequest& request) {
  return request.workers <= kMostPlacedWorkers && !request.stages &&
         (request.replicas.empty() || request.replicas == std::vector{1});
}

// A cluster file may list more devices than the run has, and so does the cluster after a loss.
Cluster first_devices(const Cluster& cluster, int count) {
  if (count == cluster.num_devices()) {
    return cluster;
  }
  Cluster first = cluster;
  first.levels = {cluster.level_between(0, count - 1)};
  first.levels.front().size = count;
  first.links.clear();
  first.relative_speed.clear();
  std::vector<double> memory;
  for (int a = 0; a < count; ++a) {
    first.relative_speed.push_back(cluster.speed_of(a));
    memory.push_back(cluster.memory_of(a));
    for (int b = 0; b < a; ++b) {
      first.links.push_back({b, a, cluster.bandwidth_between(b, a), cluster.latency_between(b, a)});
    }
  }
  first.set_memory(std::move(memory));
  return first;
}

Simulation simulate_request(const Plan& plan, const PlanRequest& request) {
  return simulate_plan(plan, request.profile, request.cluster,
                       request.profile.samples_per_microbatch, request.run);
}

}  // namespace

double tied_transfer_s(const Plan& plan, const PlanRequest& request, const World& world) {
  double seconds = 0;
  for (const TiedWeight& tie : request.run.ties) {
    seconds += seconds_between_processes(request, world, first_rank_with(plan, tie.owner),
                                         first_rank_with(plan, tie.user), tie.bytes);
  }
  return seconds;
}

std::optional<Plan> plan_with_tied_ends_together(const Plan& plan, const PlanRequest& request,
                                                 const World& world) {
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
  const double step_s = simulate_request(plan, request).step_s;
  const double saved_s =
      seconds_between_processes(request, world, 0, request.workers - 1, tie.bytes);
  if (between < request.workers - 1 || saved_s < kLeastGainOfTiedEnds * step_s) {
    return std::nullopt;
  }
  const Cluster devices = first_devices(request.cluster, request.workers);
  const Plan placed =
      place_layers({.profile = request.profile,
                    .cluster = devices,
                    .batch = request.profile.samples_per_microbatch,
                    .schedule = kPlacedOneFOneB,
                    .microbatches = request.microbatches,
                    .recompute = request.recompute,
                    .boundary_codec = request.run.boundary_codec,
                    .first_layers = first_layers,
                    .last_layers = static_cast<int>(layers.size()) - index_of(tie.user)})
          .plan;
  Plan together = plan;
  together.stages = placed.stages;
  together.schedule = placed.schedule;
  together.microbatches = placed.microbatches;
  together.recompute = placed.recompute;
  together.minibatch_s = together.objective_s = 0;  // their formulas assume one stage per rank
  together.notes.clear();
  if (request.refuses && request.refuses(together)) {
    return std::nullopt;
  }
  const Simulation simulation = simulate_request(together, request);
  const bool is_better = simulation.step_s < (1 - kLeastGainOfTiedEnds) * step_s &&
                         !memory_shortage(memory_by_rank(simulation), request.cluster);
  return is_better ? std::optional(together) : std::nullopt;
}

}  // namespace millrace::internal
