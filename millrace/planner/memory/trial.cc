#include "millrace/planner/memory/trial.h"

#include <algorithm>

#include "millrace/base/error.h"

namespace millrace::internal {

double relative_memory(const Cluster& cluster, int device) {
  return cluster.memory_of(device) / cluster.memory_bytes;
}

std::optional<PlanTrial> try_plan(const Plan& plan, const PlanRequest& request) {
  if (request.refuses && request.refuses(plan)) {
    return std::nullopt;
  }
  Simulation simulation;
  try {
    simulation = simulate_plan(plan, request.profile, request.cluster,
                               request.profile.samples_per_microbatch, request.run);
  } catch (const Error& error) {
    if (error.code() != ErrorCode::kInvalidArgument && error.code() != ErrorCode::kUnsupported) {
      throw;
    }
    return std::nullopt;
  }
  PlanTrial trial{.plan = plan, .step_s = simulation.step_s, .fits = true};
  trial.plan.memory = memory_by_rank(simulation);
  for (int rank = 0; rank < std::ssize(simulation.ranks); ++rank) {
    const auto bytes =
        static_cast<double>(trial.plan.memory[static_cast<std::size_t>(rank)].total());
    trial.load = std::max(trial.load, bytes / relative_memory(request.cluster, rank));
    trial.fits = trial.fits && bytes <= request.cluster.memory_of(rank);
  }
  return trial;
}

PlanRequest with_inputs(const PlanRequest& request, const Profile& profile,
                        const Cluster& cluster) {
  return {.profile = profile,
          .cluster = cluster,
          .workers = request.workers,
          .stages = request.stages,
          .replicas = request.replicas,
          .straight = request.straight,
          .schedule = request.schedule,
          .rule = request.rule,
          .microbatches = request.microbatches,
          .recompute = request.recompute,
          .shard = request.shard,
          .rule_options = request.rule_options,
          .splits = request.splits,
          .run = request.run,
          .refuses = request.refuses,
          .ranked = request.ranked,
          .encoder_layers = request.encoder_layers,
          .update = request.update,
          .bucket_choices = request.bucket_choices,
          .placement = request.placement,
          .groups = request.groups};
}

PlanSimulation without_placement(PlanSimulation run) {
  run.all_reduce_s = {};
  run.node_of_rank.clear();
  run.slowdown = {};
  run.overhead.clear();
  return run;
}

}  // namespace millrace::internal
