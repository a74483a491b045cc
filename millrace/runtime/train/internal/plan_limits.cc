#include "millrace/runtime/train/internal/plan_limits.h"

#include <fmt/format.h>

#include <algorithm>
#include <memory>
#include <string>
#include <vector>

#include "millrace/core/optimizer_keys.h"
#include "millrace/model/layer_splits.h"
#include "millrace/model/optim/optimizer.h"
#include "millrace/model/split.h"
#include "millrace/planning/collective/boundary_codec.h"
#include "millrace/planning/config/parse.h"
#include "millrace/planning/schedule/registry.h"
#include "millrace/runtime/stage/batch_norm_group.h"
#include "millrace/runtime/train/internal/run_checks.h"
#include "millrace/runtime/train/internal/session_checks.h"
#include "millrace/runtime/train/prepare/bucket_choice.h"
#include "millrace/runtime/train/prepare/hooks.h"
#include "millrace/runtime/train/prepare/memory_limits.h"

namespace millrace::internal {
namespace {

// Returns the time of an all-reduce between processes; empty where all ranks are of one process.
AllReduceSeconds all_reduce_s(const std::shared_ptr<const Reductions>& reductions) {
  if (reductions == nullptr) {
    return {};
  }
  return [reductions](const std::vector<int>& ranks, double bytes) {
    return reductions->seconds(ranks, bytes);
  };
}

// Throws if the plan's replicas would normalize parts of the batch, although no key asks for that.
void check_statistics(const ResolvedRun& job, const Plan& plan) {
  if (!needs_whole_statistics(job) || plan.microbatches > 1 || plan.max_replicas() == 1 ||
      !has_flush(*find_schedule(plan.schedule).builtin)) {
    return;
  }
  const bool can_share = can_share_statistics(job.model());
  const auto has_most = [&plan](const PlanStage& stage) {
    return plan.replicas_of(stage) == plan.max_replicas();
  };
  if (!can_share || !std::ranges::all_of(plan.stages, has_most)) {
    throw Error(ErrorCode::kUnsupported,
                fmt::format("{}, or set train.batch_norm = \"per_replica\" to normalize parts of "
                            "the batch",
                            can_share ? "batch norm cannot share its statistics among unequally "
                                        "replicated stages; give them equally many replicas"
                                      : "a layer mixes samples, and cannot share its statistics "
                                        "among replicas; set replicas = 1"))
        .at_key("parallel.replicas");
  }
}

// Returns why this configuration cannot run the plan, or nothing.
std::optional<std::string> why_job_cannot_run(const ResolvedRun& job, const World* world,
                                              const Plan& plan) {
  const ScheduleBuiltin& builtin = *find_schedule(plan.schedule).builtin;
  const std::vector<std::string> policies = builtin.policies();
  if (!job.config.parallel.policy.empty() &&
      std::find(policies.begin(), policies.end(), job.config.parallel.policy) == policies.end()) {
    return "the schedule does not support the weight policy";
  }
  if (const PlanningMode* mode = find_planning_mode(job.config);
      mode != nullptr && plan.num_stages() > 1) {
    return fmt::format("{} runs on one stage", mode->name);
  }
  try {
    check_constraints(features_of(job, world, plan));
    check_statistics(job, plan);
    check_mixed_degrees(job.model(), plan);
    const ScheduleConfig shape = schedule_config(plan);
    if (job.config.parallel.chunks && std::max(shape.chunks, 1) != *job.config.parallel.chunks) {
      return "another number of chunks";
    }
    check_batch(job.config.train.batch, job.config.parallel.microbatch_size, plan.microbatches,
                builtin.deals && !has_flush(builtin) ? 1 : shape.num_parts() / plan.microbatches);
  } catch (const Error& error) {
    return error.message();
  }
  return std::nullopt;
}

}  // namespace

bool needs_whole_statistics(const ResolvedRun& job) {
  const ParallelConfig& parallel = job.config.parallel;
  return job.model().mixes_samples() && job.config.train.batch_norm != "per_replica" &&
         parallel.microbatches == 1 && parallel.rule == "bsp" &&
         has_flush(*find_schedule(parallel.schedule).builtin);
}

std::vector<std::string> keys_left_to_planning(const ResolvedRun& job) {
  const ParallelConfig& parallel = job.config.parallel;
  std::vector<std::string> keys = open_keys(parallel);
  // The number of microbatches changes batch norm's result, so a key must ask for several.
  const bool asks_for_parts =
      parallel.microbatch_size ||
      (planner_traits(parallel.plan).chooses_run &&
       why_refused(find_schedule(parallel.schedule), {.num_ranks = 2, .num_microbatches = 1}));
  if (job.model().mixes_samples() && !asks_for_parts) {
    std::erase(keys, "microbatches");
  }
  return keys;
}

Features features_of(const ResolvedRun& job, const World* world, const Plan& plan) {
  return run_features(job.config, layout_of(job.model(), world, &plan), plan);
}

std::optional<Error> conflict_at(const ResolvedRun& job, const World* world, int tensor_parallel) {
  RunLayout layout = layout_of(job.model(), world);
  layout.tensor_parallel = tensor_parallel;
  return find_conflict(run_features(job.config, layout));
}

PlanSimulation simulation_of(const ResolvedRun& job, const World* world) {
  const ParallelConfig& parallel = job.config.parallel;
  const TrainConfig& train = job.config.train;
  PlanSimulation run{.policy = parallel.policy,
                     .optimizer_buffers = static_cast<int>(optimizer_state(train).buffers.size()),
                     .clips = needs_gradient_norm(train),
                     .all_reduce_s = all_reduce_s(job.reductions),
                     .seed = train.seed,
                     .overlaps = !job.emulation || !emulates_devices(*job.emulation),
                     .on_demand = parallel.deal == "on-demand",
                     .ties = tied_weights(job.model())};
  if (job.emulation && parallel.cluster != "auto") {
    run.all_reduce_s = {};  // emulated links take the cluster's time, whichever program sums
  }
  // A cluster file describes other devices than this machine's threads.
  run.fuses_updates = train.device.starts_with("cpu") && !job.emulation &&
                      parallel.cluster == "auto" && !updates_whole_matrices(train);
  run.load = job.load;
  run.pairwise_shards = !run.all_reduce_s;  // threads and emulated links have no backend
  run.keeps_weight_casts = !train.device.starts_with("cpu") && train.precision != Precision::kFull;
  run.has_buckets = parallel.bucket_bytes.value_or(0) > 0;
  run.boundary_codec = boundary_codec_of(parallel);
  for (int rank = 0; rank < parallel.workers; ++rank) {
    run.node_of_rank.push_back(world == nullptr ? 0 : world->process_of(rank));
  }
  if (job.config.emulate && job.config.emulate->spell_steps > 0) {
    run.slowdown = [emulate = *job.config.emulate, workers = parallel.workers](int rank,
                                                                               int64_t step) {
      return spell_slowdown(emulate, rank, workers, step);
    };
  }
  run.overhead = job.overhead;
  if (job.script_optimizer_buffers) {
    run.optimizer_buffers = *job.script_optimizer_buffers;
    run.borrows_weights = true;
  }
  return run;
}

PlanLimits model_limits(const ResolvedRun& job, const World* world) {
  PlanLimits limits;
  limits.mixes_samples = needs_whole_statistics(job);
  limits.encoder_layers = job.model().size_weights.encoder_layers;
  limits.sequence_splits = [&job](int parts) { return sequence_splits(job.model(), parts); };
  limits.check = [&job, world](const Plan& plan) {
    check_constraints(features_of(job, world, plan));
    check_statistics(job, plan);
  };
  limits.refuses = [&job, world](const Plan& plan) { return why_job_cannot_run(job, world, plan); };
  limits.rule_options = [&job](const std::string& rule) {
    RunConfig config = job.config;
    config.parallel.rule = rule;
    return rule_options(config);
  };
  limits.add_method_options = [&job](Plan& plan) { add_method_options(plan, job.config); };
  limits.fills_pipelines = limits.is_optimizer_assumed = job.script_optimizer_buffers.has_value();
  return limits;
}

void add_machine_limits(const ResolvedRun& job, const World* world, PlanLimits& limits) {
  limits.run = simulation_of(job, world);
  limits.allows_tensor_parallel = !conflict_at(job, world, 2);
  limits.bucket_choices = bucket_choices(job.config.parallel, world);
  limits.must_fit = must_fit_memory(job.config);
  limits.is_memory_measured = has_measured_limit(job.config);
}

}  // namespace millrace::internal
