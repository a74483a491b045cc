// Translates between a run's keys, its plan and the question for a planner.
#include <algorithm>
#include <numeric>
#include <set>

#include "millrace/planning/planner/plan_run.h"
#include "millrace/planning/schedule/placed_schedules.h"

namespace millrace {
namespace {

bool has_open_key(const PlanLimits& limits, const char* key) {
  return std::ranges::count(limits.open_keys, key) > 0;
}

bool gives_a_rank_several_stages(const Plan& plan) {
  std::set<int> ranks;
  return !std::ranges::all_of(plan.stages, [&ranks](const PlanStage& stage) {
    return ranks.insert(stage.ranks.front()).second;
  });
}

}  // namespace

bool planner_chooses_run(const ParallelConfig& keys, const PlanLimits& limits) {
  const bool is_kept = limits.stages && limits.changes == StageChanges::kNone;
  return !is_kept && planner_traits(keys.plan).chooses_run;
}

PlanRequest plan_request(const Profile& profile, const Cluster& cluster, const ParallelConfig& keys,
                         const PlanLimits& limits) {
  PlanRequest request{profile, cluster, keys.workers, keys.stages, keys.replicas};
  request.run = limits.run;
  request.encoder_layers = limits.encoder_layers;
  request.rule_options = limits.rule_options ? limits.rule_options(keys.rule) : Value::map();
  request.update = keys.update;
  request.bucket_choices = limits.bucket_choices;
  request.placement = limits.placement;
  // `verify` checks tensor parallelism under bsp only, so no planner chooses it under another rule.
  request.splits = keys.leaves("split") && keys.split != "sequence" && keys.rule == "bsp" &&
                   limits.allows_tensor_parallel;
  const auto is_fixed = [&](const char* key) {
    return !planner_chooses_run(keys, limits) || !has_open_key(limits, key);
  };
  if (is_fixed("schedule")) {
    request.schedule = keys.schedule;
  }
  if (is_fixed("rule")) {
    request.rule = keys.rule;
  }
  if (is_fixed("microbatches")) {
    request.microbatches = keys.microbatches;
  }
  if (is_fixed("recompute")) {
    request.recompute = keys.recompute;
  }
  if (is_fixed("shard")) {
    request.shard = keys.shard;
  }
  return request;
}

std::string schedule_for(const Plan& plan, const ParallelConfig& keys) {
  const bool is_placed = is_placed_schedule(plan.schedule) || gives_a_rank_several_stages(plan);
  return is_placed ? placed_variant(keys.schedule) : keys.schedule;
}

void apply_keys(const ParallelConfig& keys, const PlanLimits& limits, Plan& plan) {
  plan.schedule = schedule_for(plan, keys);
  plan.rule = keys.rule;
  plan.rule_options = limits.rule_options ? limits.rule_options(keys.rule) : Value::map();
  plan.microbatches = keys.microbatches;
  plan.update = keys.update;
  plan.recompute = keys.recompute;
  plan.shard = keys.shard;
  if (limits.add_method_options) {
    limits.add_method_options(plan);
  }
}

void adopt_choices(const Plan& plan, const PlanLimits& limits, ParallelConfig& keys) {
  // A placed variant belongs to one placement, which the next plan may not have.
  if (plan.schedule != placed_variant(keys.schedule)) {
    keys.schedule = plan.schedule;
  }
  keys.rule = plan.rule;
  keys.microbatches = plan.microbatches;
  keys.recompute = plan.recompute;
  keys.shard = plan.shard;
  keys.free.clear();
  if (has_open_key(limits, "split") && plan.has_mixed_degrees()) {
    keys.free.emplace_back("split");  // no key states a degree per stage
  } else if (has_open_key(limits, "split") && plan.split_parts > 1 && keys.split != "sequence") {
    keys.split = "tensor";
    keys.split_parts = plan.split_parts;
  }
}

int split_degree(const ParallelConfig& keys) {
  if (keys.split == "none") {
    return 1;
  }
  const int replicas = std::reduce(keys.replicas.begin(), keys.replicas.end());
  const int whole_ranks =
      keys.replicas.size() > 1 ? replicas : keys.stages.value_or(1) * std::max(1, replicas);
  return keys.split_parts.value_or(std::max(1, keys.workers / std::max(1, whole_ranks)));
}

bool may_move_tied_ends(const Plan& plan, const ParallelConfig& keys, const PlanLimits& limits) {
  const std::vector<int>& processes = limits.run.node_of_rank;
  const bool spans_processes = !processes.empty() && processes.front() != processes.back();
  return !limits.stages && limits.devices.empty() && spans_processes &&
         (keys.plan == "auto" || keys.plan == ParallelConfig().plan) && plan.schedule == "1f1b" &&
         plan.rule == "bsp" && plan.shard == Shard::kNothing && plan.split_parts == 1 &&
         keys.replan == "never" && keys.deal != "on-demand" && !keys.balances_samples() &&
         limits.run.load == nullptr;
}

}  // namespace millrace
