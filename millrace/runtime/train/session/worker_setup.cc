#include "millrace/runtime/train/session/worker_setup.h"

#include <algorithm>
#include <cmath>
#include <cstddef>
#include <optional>
#include <utility>

#include "millrace/core/optimizer_keys.h"
#include "millrace/planning/rule/local_clipping.h"
#include "millrace/planning/schedule/split.h"

namespace millrace {
namespace {

StageSetup setup_of_stage(const SessionSetup& setup, int rank, int stage,
                          const std::vector<int>& layers, const Emulation* emulation) {
  const Plan& plan = setup.plan;
  StageSetup held;
  held.stage = stage;
  held.layers = layers;
  const std::vector<int>& ranks = plan.stages[static_cast<std::size_t>(stage)].ranks;
  const auto place = std::find(ranks.begin(), ranks.end(), rank) - ranks.begin();
  const int parts = plan.parts_of(stage);
  held.replica = static_cast<int>(place) / parts;
  held.part = static_cast<int>(place) % parts;
  held.replicas = plan_of_part(plan, held.part).stages[static_cast<std::size_t>(stage)].ranks;
  if (parts > 1) {
    held.parts.assign(ranks.begin() + place - held.part, ranks.begin() + place - held.part + parts);
  }
  std::sort(held.replicas.begin(), held.replicas.end());
  held.layer_splits = plan.layer_splits;
  held.shard = plan.shard;
  if (emulation != nullptr) {
    held.unit_bytes =
        std::llround(kShardUnitBytes * emulation->parameter_scale(stage, setup.model->dtype()));
  }
  return held;
}

}  // namespace

WorkerSetup worker_setup(const SessionSetup& setup, int rank, const RankEnvironment& environment) {
  const Plan& plan = setup.plan;
  const std::vector<std::vector<int>> layers = stage_layers(plan, *setup.model);
  WorkerSetup worker;
  worker.model = setup.model;
  for (const int stage : plan.stages_of_rank(rank)) {
    worker.stages.push_back(setup_of_stage(
        setup, rank, stage, layers[static_cast<std::size_t>(stage)], environment.emulation));
  }
  worker.stage_of_layer = stages_of_layers(plan, *setup.model);
  for (PlanStage& stage : plan_of_part(plan, worker.stages.front().part).stages) {
    std::ranges::sort(stage.ranks);
    worker.stage_replicas.push_back(std::move(stage.ranks));
  }
  worker.recompute = plan.recompute;
  worker.recovers = environment.recovers;
  worker.measures_stash = setup.measures_stash;
  if (setup.before_action) {
    worker.before_action = [&setup, rank](const Action& action) {
      setup.before_action(rank, action);
    };
  }
  worker.used_ranks = ranks_with_stages(plan);
  worker.policy_options = setup.policy_options;
  worker.rule = plan.rule;
  worker.rule_options = plan.rule_options;
  worker.link_codecs = setup.link_codecs;
  worker.buckets = {.bytes = plan.bucket_bytes, .concurrent = environment.reduces_concurrently};
  worker.node_of_rank = environment.process_of_rank;
  worker.train = setup.train;
  if (clips_locally(plan)) {
    worker.local_clip_norm = std::exchange(worker.train.clip_norm, std::nullopt);
  }
  worker.seed = setup.train.seed;
  worker.computes_on = environment.device;
  worker.fuses_updates = worker.computes_on.is_cpu() && environment.emulation == nullptr &&
                         !updates_whole_matrices(setup.train);
  worker.has_one_version = environment.policy == "flush";
  worker.trace_origin_s = environment.trace_origin_s;
  worker.max_trace_events = trace_events_per_rank(plan.num_used_ranks());
  worker.divide_twice = setup.divide_twice;
  if (environment.emulation != nullptr) {
    worker.device = environment.emulation->device(rank);
  }
  return worker;
}

}  // namespace millrace
