#include "millrace/planning/config/features.h"

#include <fmt/format.h>

#include <algorithm>
#include <map>

#include "millrace/base/text.h"
#include "millrace/core/optimizer_keys.h"
#include "millrace/planning/config/keys.h"
#include "millrace/planning/planner/planner.h"
#include "millrace/planning/rule/rule.h"
#include "millrace/planning/schedule/policy.h"
#include "millrace/planning/schedule/registry.h"

namespace millrace {
namespace {

// Whether the rule exchanges only some elements of the gradient.
bool is_sparse(const RuleEntry& rule, const Value& options) {
  const Value resolved = settle_rule(rule, options).values();
  const Value* density = resolved.find("density");
  return density != nullptr && density->number < 1;
}

bool is_order_dependent(const RuleEntry& rule, const Value& options) {
  return rule.traits.serves || rule.traits.ordered || is_sparse(rule, options);
}

template <typename Entry, typename Predicate>
std::string names_where(const std::vector<Entry>& entries, const Predicate& predicate) {
  std::vector<std::string> names;
  for (const Entry& entry : entries) {
    if (predicate(entry)) {
      names.push_back(in_quotes(entry.name));
    }
  }
  return join(names, ", ");
}

bool is_sparse_gradient_flow(const std::string& rule, const Value& options) {
  return rule == "gradient-flow" && is_sparse(find_rule(rule), options);
}

Features shared_features(const ParallelConfig& parallel, const Value& rule_options,
                         const TrainConfig& train, const RunLayout& layout) {
  const ScheduleBuiltin& schedule = *find_schedule(parallel.schedule).builtin;
  const PolicyEntry& policy =
      find_policy(parallel.policy.empty() ? schedule.policies().front() : parallel.policy);
  const RuleEntry& rule = find_rule(parallel.rule);
  const bool flush = has_flush(schedule);
  const bool replicated = layout.replicas > 1;

  Features features;
  const auto add = [&features](Feature name, bool present, const std::string& cause) {
    if (present) {
      features[name] = cause;
    }
  };
  const std::string schedule_text = setting_text("schedule", parallel.schedule);
  const std::string rule_text = setting_text("rule", rule.name);
  const std::string shard_text = setting_text("shard", to_string(parallel.shard));
  add(feature::kClipping, train.clip_norm.has_value(), "clip_norm");
  add(feature::kSkippedUpdates, train.on_nonfinite == "skip", setting_text("on_nonfinite", "skip"));
  const std::string precision_text = setting_text("precision", to_string(train.precision));
  add(feature::kMixedPrecision, train.precision != Precision::kFull, precision_text);
  add(feature::kLossScaling, train.scales_loss(), precision_text);
  add(feature::kDeferredBatchNorm, train.batch_norm == "deferred",
      setting_text("batch_norm", train.batch_norm));
  add(feature::kSharding, parallel.shard != Shard::kNothing, shard_text);
  add(feature::kZero3, parallel.shard == Shard::kZero3, shard_text);
  const bool by_sequence = parallel.split == "sequence";
  add(by_sequence ? feature::kContextParallel : feature::kTensorParallel,
      layout.tensor_parallel > 1, setting_text("split", by_sequence ? "sequence" : "tensor"));
  add(feature::kLoadBalancing, parallel.deal == "on-demand", setting_text("deal", parallel.deal));
  add(feature::kBalancedSamples, parallel.balances_samples(),
      setting_text("assignment", parallel.assignment));
  add(feature::kRecompute, parallel.recompute != Recompute::kNothing,
      setting_text("recompute", to_string(parallel.recompute)));
  add(feature::kReplan, parallel.replan != "never", setting_text("replan", parallel.replan));
  add(feature::kLinkDelay, parallel.link_delay_s > 0, "link_delay_s");
  add(feature::kCodecBetweenProcesses, parallel.codec != "none" && layout.several_processes,
      setting_text("codec", parallel.codec));
  add(feature::kBoundaryCodec, parallel.boundary_codec != "none",
      setting_text("boundary_codec", parallel.boundary_codec));
  add(feature::kSparseGradientFlow, is_sparse_gradient_flow(parallel.rule, rule_options),
      rule_text + " with density below 1");
  add(feature::kNoFlush, !flush, schedule_text);
  add(feature::kPipelineWithoutFlush, !flush && layout.stages > 1, schedule_text);
  add(feature::kOtherBackwardWeights, !policy.backward_as_forward,
      setting_text("policy", policy.name));
  add(feature::kWeightAggregation, aggregates_weights(policy.name),
      setting_text("policy", policy.name));
  add(feature::kRuleOtherThanBsp, rule.name != "bsp", rule_text);
  add(feature::kRuleWithoutSum, replicated && !rule.traits.sums_gradients, rule_text);
  const bool has_local_norm =
      !rule.traits.equal_replicas && layout.stages == 1 && layout.tensor_parallel == 1;
  add(feature::kRuleWithoutNorm, replicated && !rule.traits.sums_gradients && !has_local_norm,
      rule_text);
  add(feature::kEqualUpdatesRule, replicated && !rule.traits.any_pace, rule_text);
  add(feature::kOrderDependentRule, replicated && is_order_dependent(rule, rule_options),
      rule_text);
  add(feature::kPlanFile, parallel.plan_is_file(), setting_text("plan", parallel.plan));
  add(feature::kNativeCollective, parallel.collective == "native",
      setting_text("collective", parallel.collective));
  add(feature::kFloat64, train.dtype == "float64", setting_text("dtype", train.dtype));
  add(feature::kGpu, train.device != "cpu", setting_text("device", train.device));
  add(feature::kLibtorchKernels, train.kernels == CpuKernels::kLibtorch,
      setting_text("kernels", to_string(train.kernels)));
  add(feature::kStateReplication, parallel.replicates(),
      parallel.chain_replication_steps > 0 ? "chain_replication_steps"
                                           : "global_replication_steps");
  add(feature::kOptimizerOtherThanSgd, train.nesterov.value_or(false), "nesterov");
  add(feature::kOptimizerOtherThanSgd,
      train.groups.size() > 1 ||
          (train.groups.size() == 1 && train.groups[0].settings != OptimizerSettings{}),
      "parameter groups");
  add(feature::kOptimizerOtherThanSgd, train.optimizer != "sgd",
      setting_text("optimizer", train.optimizer));
  add(feature::kMatrixOptimizer, updates_whole_matrices(train),
      setting_text("optimizer", train.optimizer));
  add(feature::kTieAcrossStages, !layout.tie_across_stages.empty(), layout.tie_across_stages);
  add(feature::kWholeBatchModel, !layout.whole_batch.empty(), layout.whole_batch);
  // Without a flush, each replica takes whole batches.
  add(feature::kDividedBatch, replicated && flush, fmt::format("{} replicas", layout.replicas));
  add(feature::kDividedBatch, parallel.microbatches > 1,
      fmt::format("{} microbatches", parallel.microbatches));
  add(feature::kWrappedModule, !layout.wrapped_layer.empty(),
      "layer " + in_quotes(layout.wrapped_layer));
  return features;
}

void take_plan_choices(const Plan& plan, ParallelConfig& parallel, RunLayout& layout) {
  parallel.schedule = plan.schedule;
  parallel.rule = plan.rule;
  parallel.microbatches = plan.microbatches;
  parallel.recompute = plan.recompute;
  parallel.shard = plan.shard;
  parallel.split = is_context_parallel(plan.layer_splits, plan.split_parts) ? "sequence" : "tensor";
  layout.stages = plan.num_stages();
  layout.tensor_parallel = plan.split_parts;
  layout.replicas = plan.max_replicas();
}

const PathConstraint& path_constraint(const std::string& table, const std::string& key,
                                      const Value& value) {
  const bool is_table = value.kind == Value::Kind::kObject;
  const std::vector<std::string> names = {table + "." + key, table + (is_table ? ".*.*" : ".*"),
                                          table + ".*"};
  return *std::ranges::find_if(path_constraints(), [&names](const PathConstraint& row) {
    const std::vector<std::string> keys = split(row.keys, ' ');
    return std::ranges::find_first_of(keys, names) != keys.end();
  });
}

Support support_on(ExecutionPath path, const PathConstraint& row) {
  if (path == ExecutionPath::kFallback) {
    return row.fallback;
  }
  return path == ExecutionPath::kPlaced ? row.placed : row.parallelize;
}

// Whether a row of this support passes the value on to the calls or the loop.
bool is_kept_value(Support support, const Value& value) {
  switch (support) {
    case Support::kYes:
    case Support::kInLoop:
      return true;
    case Support::kWithFlushOrDelay:
      return value.string == kDelayedSchedule || has_flush(*find_schedule(value.string).builtin);
    case Support::kWithFlush:
      return has_flush(*find_schedule(value.string).builtin);
    case Support::kWithoutShards:
      return value.string != "tensor";
    default:
      return false;
  }
}

bool is_default(const std::string& path, const Value& value) {
  const RunKey& key = *std::ranges::find(run_keys(), path, &RunKey::path);
  return value == *parse_toml("value = " + key.default_value, path).root.find("value");
}

std::string paths_table() {
  // In the order of Support.
  constexpr const char* kWords[] = {"yes",
                                    "yes",
                                    "under torchrun, with a rule",
                                    "ignored",
                                    "with a flush",
                                    "with a flush, or `pipedream-2bw`",
                                    "`sequence` only",
                                    "default only",
                                    "no"};
  std::string table =
      "| option | keys | `Trainer`, in Python | `parallelize` | with placed weights |\n"
      "| --- | --- | --- | --- | --- |\n";
  for (const PathConstraint& row : path_constraints()) {
    table += fmt::format("| {} | `{}` | {} | {} | {} |\n", row.option,
                         join(split(row.keys, ' '), "`, `"), kWords[static_cast<int>(row.fallback)],
                         kWords[static_cast<int>(row.parallelize)],
                         kWords[static_cast<int>(row.placed)]);
  }
  return table;
}

}  // namespace

bool rule_applies_sgd(const RunConfig& config) {
  return is_sparse_gradient_flow(config.parallel.rule, config.rule_options);
}

Features run_features(const RunConfig& config, const RunLayout& layout) {
  Features features = shared_features(config.parallel, config.rule_options, config.train, layout);
  if (config.emulate) {
    features[feature::kEmulation] = "[emulate]";
  }
  features.merge(method_features(config));
  return features;
}

Features run_features(RunConfig config, RunLayout layout, const Plan& plan) {
  take_plan_choices(plan, config.parallel, layout);
  config.rule_options = plan.rule_options;
  return run_features(config, layout);
}

Features execution_features(const TrainConfig& train, RunLayout layout, const Plan& plan,
                            const std::string& policy, bool on_demand) {
  ParallelConfig parallel;
  parallel.policy = policy;
  parallel.deal = on_demand ? "on-demand" : "fixed";
  take_plan_choices(plan, parallel, layout);
  return shared_features(parallel, plan.rule_options, train, layout);
}

Value keys_for_calls(ExecutionPath path, const Value& tables) {
  std::map<std::string, Value> kept;
  std::map<std::pair<int, std::string>, const char*> rejected;  // the first is reported
  for (const std::string table : {"parallel", "train"}) {
    for (const auto& [key, value] : tables.find(table)->object) {
      const std::string name = fmt::format("{}.{}", table, key);
      const PathConstraint& row = path_constraint(table, key, value);
      const Support support = support_on(path, row);
      if (is_kept_value(support, value)) {
        kept[support == Support::kInLoop ? "loop" : table].set(key, value);
      } else if (support == Support::kUnderLauncher && !is_default(name, value)) {
        kept["launcher"].set(key, value);
      } else if (support == Support::kWithFlush || support == Support::kWithFlushOrDelay) {
        rejected[{2, name}] = row.subject;
      } else if (support == Support::kNo || support == Support::kWithoutShards ||
                 (support == Support::kDefaultOnly && !is_default(name, value))) {
        rejected[{table == "train" && key != "device" ? 1 : 0, name}] = row.subject;
      }
    }
  }
  if (!rejected.empty()) {
    throw Error(ErrorCode::kUnsupported,
                fmt::format("parallelize leaves the loop and the weights to your script; {} needs "
                            "millrace.Trainer",
                            rejected.begin()->second))
        .at_key(rejected.begin()->first.second);
  }
  Value result;
  for (const char* table : {"parallel", "train", "loop", "launcher"}) {
    result.set(table, kept.try_emplace(table, Value::map()).first->second);
  }
  return result;
}

std::string compatibility_page() {
  std::string page =
      "# Compatibility\n\n"
      "Generated by `millrace list compatibility` from the tables that Millrace checks.\n"
      "[Keys](keys.md) describes the options.\n\n"
      "## Execution paths\n\n"
      "`millrace train` supports every key, and so does `Trainer` for a model that converts "
      "whole.\n"
      "Fewer apply where [`Trainer` runs the model in "
      "Python](python.md#models-that-do-not-convert-whole),\n"
      "and under [`parallelize`](parallelize.md). Its weights are placed if it has hosts or "
      "devices, "
      "or streams them.\n"
      "A key belongs to the first row that matches "
      "it.\n\n" +
      paths_table() +
      "\n## Combinations that are rejected\n\n"
      "A run with one of these pairs ends with status 2 before it trains, and its message says\n"
      "which keys to change. `plan = \"auto\"` never chooses such a pair.\n\n"
      "| option | not supported with | reason |\n| --- | --- | --- |\n";
  for (const Constraint& row : constraints()) {
    page += fmt::format("| {} | {} | {} |\n", row.first, row.second, row.reason);
  }
  page += fmt::format(
      "\nDynamic load balancing also needs a flush and the same number of replicas for every "
      "stage.\nA wrapped autograd module needs a backward that reads the weights of its "
      "forward.\n\n"
      "## Schedules\n\nThese have a flush: {}.\n\n"
      "| schedule without a flush | weight policies, default first |\n| --- | --- |\n",
      names_where(schedules(), [](const auto& entry) { return has_flush(*entry.builtin); }));
  for (const ScheduleEntry& entry : schedules()) {
    if (!has_flush(*entry.builtin)) {
      page += fmt::format("| `{}` | {} |\n", entry.name, join(entry.builtin->policies(), ", "));
    }
  }
  page += fmt::format(
      "\nPolicies whose backward reads other weights than its forward: {}.\n",
      names_where(policies(), [](const auto& entry) { return !entry.backward_as_forward; }));
  page += fmt::format(
      "\n## Rules\n\nThese properties matter when a stage has replicas.\n\n"
      "- Sums gradients in every update: {}.\n"
      "- Needs equal update counts: {}.\n"
      "- Depends on arrival order or selects elements: {}, and any rule with `density` below 1.\n",
      names_where(rules(), [](const auto& entry) { return entry.traits.sums_gradients; }),
      names_where(rules(), [](const auto& entry) { return !entry.traits.any_pace; }),
      names_where(rules(),
                  [](const auto& entry) { return is_order_dependent(entry, Value::map()); }));
  return page;
}

}  // namespace millrace
