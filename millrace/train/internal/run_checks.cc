#include "millrace/train/internal/run_checks.h"

#include <fmt/format.h>

#include <algorithm>
#include <numeric>
#include <optional>

#include "millrace/base/error.h"
#include "millrace/core/lr_schedule.h"
#include "millrace/model/split.h"
#include "millrace/planner/planner.h"
#include "millrace/rule/rule.h"
#include "millrace/optim/optimizer.h"
#include "millrace/schedule/registry.h"
#include "millrace/schedule/shard.h"

namespace millrace::internal {
namespace {

// Ranks of the plan without splitting, as far as run.toml says.
int whole_ranks(const ParallelConfig& parallel) {
  const std::vector<int>& replicas = parallel.replicas;
  const int sum = std::accumulate(replicas.begin(), replicas.end(), 0);
  return std::max(1, replicas.size() > 1 ? sum : parallel.stages.value_or(1) * std::max(1, sum));
}

// Parts of a replica must come to equal weights of the layers that are whole on all of them: a
// rule may go neither by who comes first nor by which elements stand beside one another.
std::optional<Error> rule_against_split(const RuleEntry& rule, const Value& options) {
  const Value* density = options.find("density");
  const bool chooses = density != nullptr && density->number < 1;
  if (!rule.traits.serves && !rule.traits.ordered && !chooses) {
    return std::nullopt;
  }
  return Error(ErrorCode::kUnsupported,
               fmt::format("rule {} goes by the order of arrival or chooses elements of a rank's "
                           "vector, and the parts of a split layer would go apart; set split = "
                           "\"none\", or rule = \"bsp\"",
                           chooses ? rule.name + " with density below 1" : rule.name))
      .at_key("parallel.rule");
}

std::optional<Error> key_against_split(const RunConfig& config) {
  const ParallelConfig& parallel = config.parallel;
  const auto refusal = [](const char* key, const std::string& text) -> Error {
    return Error(ErrorCode::kUnsupported, text).at_key(std::string("parallel.") + key);
  };
  if (parallel.shard != Shard::kNothing) {
    return refusal("shard",
                   fmt::format("shard = \"{}\" divides whole layers among replicas, and split = "
                               "\"tensor\" has parts of them; set one of the two to \"none\"",
                               to_string(parallel.shard)));
  }
  if (parallel.deal == "on-demand") {
    return refusal(
        "deal",
        "deal = \"on-demand\" deals samples to whole replicas, and split = \"tensor\" makes "
        "them of several ranks; set deal = \"fixed\", or split = \"none\"");
  }
  if (config.emulate) {
    return refusal(
        "split",
        "an emulated device takes an action's time as a whole, in which no parts meet; leave "
        "[emulate] out, or set split = \"none\"");
  }
  return std::nullopt;
}

}  // namespace

void check_names(const RunConfig& config) {
  const ParallelConfig& parallel = config.parallel;
  optimizer_state(config.train);
  find_lr_schedule(config.train.lr_schedule);
  find_schedule(parallel.schedule);
  find_rule(parallel.rule);
  if (!parallel.plan_is_file()) {
    find_planner(parallel.plan);
  }
}

int num_parts(const Job& job) {
  const ParallelConfig& parallel = job.config.parallel;
  if (parallel.plan_is_file()) {
    return job.plan.split_parts;
  }
  if (parallel.split == "none") {
    return 1;
  }
  return parallel.split_parts.value_or(std::max(1, parallel.workers / whole_ranks(parallel)));
}

ParallelConfig parallel_of_part(const Job& job) {
  ParallelConfig config = job.config.parallel;
  config.workers /= num_parts(job);
  return config;
}

void check_split(const Job& job) {
  const ParallelConfig& parallel = job.config.parallel;
  const int parts = num_parts(job);
  const bool splits = parallel.split != "none";
  const auto refuse = [](ErrorCode code, const char* key, const std::string& text) {
    throw Error(code, text).at_key(std::string("parallel.") + key);
  };
  if (!splits && parallel.split_parts) {
    refuse(ErrorCode::kInvalidArgument, "split_parts",
           "split_parts is of split = \"tensor\", and here no layer is split; set split, or leave "
           "split_parts out");
  }
  if (parallel.plan_is_file() &&
      (splits != (parts > 1) || parallel.split_parts.value_or(parts) != parts)) {
    refuse(ErrorCode::kInvalidArgument, "split",
           fmt::format("the plan {} is of {} parts a layer, and run.toml says otherwise; make "
                       "split and split_parts agree with its split_parts",
                       parallel.plan, parts));
  }
  if (parts == 1) {
    return;
  }
  if (const std::optional<Error> refusal = key_against_split(job.config)) {
    throw Error(*refusal);
  }
  if (parallel.workers % parts != 0) {
    refuse(ErrorCode::kInvalidArgument, "split_parts",
           fmt::format("{} workers are not replicas of {} parts; make workers = replicas x stages "
                       "x split_parts",
                       parallel.workers, parts));
  }
  if (split_layers(job.model, parts).empty()) {
    refuse(ErrorCode::kUnsupported, "split",
           fmt::format("no layer of {} can be split in {} parts: linear, conv2d and lstm can, that "
                       "are as wide and share no weight",
                       job.model.name, parts));
  }
}

bool goes_with_split(const RunConfig& config) {
  // Nobody is given unasked what `verify` cannot prove.
  return !key_against_split(config) && config.parallel.rule == "bsp";
}

void check_sharding(const RunConfig& config) {
  const ParallelConfig& parallel = config.parallel;
  Plan plan;
  plan.shard = parallel.shard;
  plan.rule = parallel.rule;
  Schedule schedule;
  schedule.name = parallel.schedule;
  schedule.flush = has_flush(*find_schedule(parallel.schedule).builtin);
  check_shard(plan, schedule);
  if (plan.shard != Shard::kNothing && parallel.deal == "on-demand") {
    throw Error(ErrorCode::kUnsupported,
                fmt::format("shard = \"{}\" has replicas meet in every run of microbatches, and "
                            "deal = \"on-demand\" lets them go at their own pace; set deal = "
                            "\"fixed\"",
                            to_string(plan.shard)))
        .at_key("parallel.deal");
  }
}

void check_batch_norm(const Job& job, const TellNote& note) {
  const ParallelConfig& parallel = job.config.parallel;
  const TrainConfig& train = job.config.train;
  const bool deferred = train.batch_norm == "deferred";
  if (deferred && !has_flush(*find_schedule(parallel.schedule).builtin)) {
    throw Error(ErrorCode::kUnsupported,
                fmt::format("batch_norm = \"deferred\" updates running statistics once a step, and "
                            "schedule {} has no flush at which all of a step's microbatches are "
                            "through; set batch_norm = \"per_microbatch\"",
                            parallel.schedule))
        .at_key("train.batch_norm");
  }
  if (job.model.mixes_samples() && parallel.microbatches > 1) {
    note(deferred
             ? "batch norm: normalizes by microbatch; running statistics move once a step, by "
               "all its samples (batch_norm = \"deferred\")"
             : "batch norm: normalizes and moves running statistics by microbatch; batch_norm = "
               "\"deferred\" moves them once a step");
  }
}

Value rule_options(const RunConfig& config) {
  const TrainConfig& train = config.train;
  const RuleEntry& rule = find_rule(config.parallel.rule);
  Value options = config.rule_options;
  const Value settled = settle_rule(rule, options).values();
  const Value* density = settled.find("density");
  if (rule.name != "gradient-flow" || density == nullptr || density->number >= 1) {
    return options;
  }
  if (train.optimizer != "sgd") {
    throw Error(ErrorCode::kUnsupported,
                fmt::format("rule gradient-flow with density below 1 makes steps of SGD with "
                            "momentum itself; set optimizer = \"sgd\" in place of \"{}\", or "
                            "density = 1",
                            train.optimizer))
        .at_key("train.optimizer");
  }
  if (settled.find("momentum")->number < 0) {
    options.set("momentum", Value::of(train.momentum.value_or(0)));
  }
  if (settled.find("decay")->number < 0) {
    options.set("decay", Value::of(train.weight_decay.value_or(0)));
  }
  return options;
}

void check_rule(const Job& job, bool spans_processes, const TellNote& note) {
  const ParallelConfig& parallel = job.config.parallel;
  const TrainConfig& train = job.config.train;
  const RuleEntry& rule = find_rule(job.plan.rule);
  int most = 1;
  for (const PlanStage& stage : job.plan.stages) {
    const int replicas = static_cast<int>(stage.ranks.size()) / job.plan.split_parts;
    most = std::max(most, replicas);
    if (replicas > 1) {
      RuleConfig config;
      config.num_members = replicas;
      config.options = settle_rule(rule, job.plan.rule_options);
      rule.make(config);
    }
  }
  if (most == 1) {
    if (job.plan.shard != Shard::kNothing) {
      note(fmt::format("shard {} has nothing to do: no stage has replicas",
                       to_string(job.plan.shard)));
    }
    if (rule.name != "bsp") {
      note(fmt::format("rule {} has nothing to do: no stage has replicas", rule.name));
    }
    return;
  }
  if (const std::optional<Error> refusal = rule_against_split(rule, job.plan.rule_options);
      refusal && job.plan.split_parts > 1) {
    throw Error(*refusal);
  }
  if (train.clip_norm && !rule.traits.sums_gradients) {
    throw Error(ErrorCode::kUnsupported,
                fmt::format("clip_norm needs the norm of the sum over all replicas, which rule {} "
                            "does not make in each update; leave clip_norm out, or set rule = "
                            "\"bsp\"",
                            rule.name))
        .at_key("train.clip_norm");
  }
  const bool adaptive = train.optimizer != "sgd";
  if (adaptive && !rule.traits.sums_gradients) {
    note(
        fmt::format("optimizer {} is not linear in the gradient: where rule {} gives it each "
                    "replica's own, what it makes of them differs from one process",
                    train.optimizer, rule.name));
  }
  if (parallel.deal == "on-demand") {
    if (!rule.traits.any_pace) {
      throw Error(ErrorCode::kUnsupported,
                  fmt::format("deal = \"on-demand\" lets replicas do unequal numbers of updates, "
                              "and rule {} needs equal ones; set deal = \"fixed\"",
                              rule.name))
          .at_key("parallel.deal");
    }
    if (spans_processes) {
      throw Error(ErrorCode::kUnsupported,
                  "deal = \"on-demand\" is for ranks of one process; leave --processes out, or "
                  "set deal = \"fixed\"")
          .at_key("parallel.deal");
    }
  }
  if (!rule.traits.equal_replicas) {
    note(
        fmt::format("rule {}: replicas hold weights of their own; evaluations use those "
                    "they agree on, and checkpoints hold both",
                    rule.name));
  }
}

}  // namespace millrace::internal
