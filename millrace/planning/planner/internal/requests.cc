#include "millrace/planning/planner/internal/requests.h"

namespace millrace::internal {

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
