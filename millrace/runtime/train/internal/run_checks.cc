#include "millrace/runtime/train/internal/run_checks.h"

#include <ATen/ops/zeros.h>
#include <fmt/format.h>

#include <algorithm>
#include <optional>
#include <vector>

#include "millrace/base/error.h"
#include "millrace/core/lr_schedule.h"
#include "millrace/model/convert/converted.h"
#include "millrace/model/layer_splits.h"
#include "millrace/model/optim/optimizer.h"
#include "millrace/model/split.h"
#include "millrace/planning/config/features.h"
#include "millrace/planning/planner/plan_run.h"
#include "millrace/planning/rule/rule.h"
#include "millrace/planning/schedule/policy.h"
#include "millrace/planning/schedule/registry.h"
#include "millrace/runtime/operations.h"

namespace millrace::internal {
namespace {

// The error of the first layer whose training forward rejects a microbatch of so many samples. Only
// a layer that mixes samples can depend on their number.
std::optional<Error> try_microbatch(const Model& model, int64_t samples) {
  const at::ScalarType dtype = model.dtype();
  const std::vector<TensorSpecs> outputs = layer_outputs(model);
  for (int index = 0; index < std::ssize(model.layers); ++index) {
    const Layer& layer = *model.layers[static_cast<std::size_t>(index)];
    if (!layer.mixes_samples()) {
      continue;
    }
    Tensors inputs;
    for (const TensorSpec& spec : layer_inputs(model, outputs, index)) {
      std::vector<int64_t> sizes = spec.sample_shape;
      sizes.insert(sizes.begin(), samples);
      inputs.push_back(at::zeros(sizes, spec.dtype));
    }
    Tensors weights;
    for (const ParameterSpec& parameter : layer.parameters()) {
      weights.push_back(at::zeros(parameter.shape, dtype));
    }
    for (const BorrowedParameter& parameter : layer.borrowed()) {
      weights.push_back(at::zeros(parameter.shape, dtype));
    }
    Tensors buffers;
    for (const BufferSpec& buffer : layer.buffers()) {
      buffers.push_back(buffer.initial.defined() ? buffer.initial.clone()
                                                 : at::zeros(buffer.shape, dtype));
    }
    Tensors saved;
    try {
      layer.forward_all({.buffers = buffers}, inputs, weights, saved);
    } catch (const Error& error) {
      return error;
    }
  }
  return std::nullopt;
}

// The last step of an epoch may have smaller microbatches than those that were profiled.
void check_last_step(const ResolvedRun& job) {
  const TrainConfig& train = job.config.train;
  const int64_t samples = job.data().train->size();
  const int64_t rest = samples % train.batch;
  const bool reached = !train.max_steps || *train.max_steps > samples / train.batch;
  // The sizes of a stream are unknown, and a converted layer takes any microbatch.
  if (rest == 0 || train.drop_last || !reached || job.workload->streamed ||
      job.model().converted != nullptr) {
    return;
  }
  const int64_t parts =
      make_schedule(job.plan.schedule, schedule_config(job.plan)).num_microbatches;
  std::vector<int64_t> sizes = microbatch_sizes(job.model(), rest, parts);
  std::erase(sizes, 0);
  const int64_t smallest = sizes.back();
  if (smallest >= train.batch / parts) {
    return;
  }
  if (const std::optional<Error> error = try_microbatch(job.model(), smallest)) {
    throw Error(
        ErrorCode::kInvalidArgument,
        fmt::format("the last step of an epoch has {} of the {} samples, and a microbatch "
                    "of only {}: {}{}",
                    rest, samples, smallest, error->message(),
                    rest < samples ? ", or set drop_last = true to leave that step out" : ""))
        .at_key("train.batch");
  }
}

}  // namespace

void check_names(const RunConfig& config) {
  const ParallelConfig& parallel = config.parallel;
  optimizer_state(config.train);
  find_lr_schedule(config.train.lr_schedule);
  find_schedule(parallel.schedule);
  aggregation_interval(parallel.policy_options);
  find_rule(parallel.rule);
  if (!parallel.plan_is_file()) {
    find_planner(parallel.plan);
  }
}

int num_parts(const ResolvedRun& job) {
  const ParallelConfig& parallel = job.config.parallel;
  return parallel.plan_is_file() ? job.plan.split_parts : split_degree(parallel);
}

ParallelConfig parallel_of_part(const ResolvedRun& job) {
  ParallelConfig config = job.config.parallel;
  config.workers /= num_parts(job);
  return config;
}

void note_operations(ResolvedRun& job) {
  const Plan& plan = job.plan;
  if (!is_schedule_file(plan.schedule)) {
    return;
  }
  const Schedule schedule =
      make_schedule(plan.schedule, schedule_config(plan), job.config.parallel.policy);
  for (const ScheduleOperation& operation : schedule.operations) {
    job.notes.push_back(
        fmt::format("operation {} runs {} every {}; predicted time and memory do not include it",
                    find_operation(operation.name).name, operation.before ? "before" : "after",
                    to_string(operation.pass)));
  }
}

void check_split(const ResolvedRun& job) {
  const ParallelConfig& parallel = job.config.parallel;
  const int parts = num_parts(job);
  const bool splits = parallel.split != "none";
  const auto refuse = [](ErrorCode code, const char* key, const std::string& text) {
    throw Error(code, text).at_key(std::string("parallel.") + key);
  };
  if (!splits && parallel.split_parts) {
    refuse(ErrorCode::kInvalidArgument, "split_parts",
           "split_parts needs split = \"tensor\" or \"sequence\"; set that, or remove split_parts");
  }
  if (parallel.plan_is_file() &&
      (splits != (parts > 1) || parallel.split_parts.value_or(parts) != parts)) {
    refuse(
        ErrorCode::kInvalidArgument, "split",
        fmt::format(
            "the plan {} has tensor-parallel degree {}; make split and split_parts agree with it",
            parallel.plan, parts));
  }
  if (parts == 1) {
    return;
  }
  if (parallel.workers % parts != 0 && !job.plan.has_mixed_degrees()) {
    refuse(ErrorCode::kInvalidArgument, "split_parts",
           fmt::format("{} workers are not a multiple of the tensor-parallel degree {}; make "
                       "workers = replicas x stages x split_parts",
                       parallel.workers, parts));
  }
  if (parallel.plan_is_file() && !job.plan.layer_splits.empty()) {
    check_layer_splits(job.model(), job.plan.layer_splits, parts);
  } else if (parallel.split == "sequence") {
    const Model& model = job.model();
    if (job.plan.has_mixed_degrees()) {
      refuse(
          ErrorCode::kUnsupported, "split",
          "all stages must have the same number of sequence parts; remove split_parts from them");
    }
    if (sequence_splits(model, parts).empty()) {
      const int middle = static_cast<int>(model.layers.size() / 2);
      refuse(ErrorCode::kUnsupported, "split",
             fmt::format("no layer of {} can be split by sequence; for \"{}\", {}", model.name,
                         model.layers[middle]->name(), why_sequence_stays_whole(model, middle)));
    }
  } else if (!planner_traits(parallel.plan).splits_layers &&
             split_layers(job.model(), parts).empty()) {
    refuse(ErrorCode::kUnsupported, "split",
           fmt::format("no layer of {} can be split into {} shards; tensor parallelism needs {}",
                       job.model().name, parts,
                       job.model().converted != nullptr
                           ? "an attention or feed-forward block with trained, untied weights "
                             "whose heads or hidden width the degree divides"
                           : "a linear, conv2d or lstm layer that is at least that wide and has no "
                             "tied weight"));
  }
}

void note_batch_norm(const ResolvedRun& job, const TellNote& note) {
  if (job.model().mixes_samples() && job.config.parallel.microbatches > 1) {
    note(job.config.train.batch_norm == "deferred"
             ? "batch norm normalizes per microbatch and updates its running statistics once per "
               "step "
               "(batch_norm = \"deferred\")"
             : "batch norm normalizes and updates its running statistics per microbatch; "
               "batch_norm = "
               "\"deferred\" updates them once per step");
  }
}

Value rule_options(const RunConfig& config) {
  const TrainConfig& train = config.train;
  const RuleEntry& rule = find_rule(config.parallel.rule);
  Value options = config.rule_options;
  const Value settled = settle_rule(rule, options).values();
  if (!rule_applies_sgd(config)) {
    return options;
  }
  if (settled.find("momentum")->number < 0) {
    options.set("momentum", Value::of(train.momentum.value_or(0)));
  }
  if (settled.find("decay")->number < 0) {
    options.set("decay", Value::of(train.weight_decay.value_or(0)));
  }
  return options;
}

void check_rule(const ResolvedRun& job, const TellNote& note) {
  const TrainConfig& train = job.config.train;
  check_last_step(job);
  const RuleEntry& rule = find_rule(job.plan.rule);
  int most = 1;
  for (const PlanStage& stage : job.plan.stages) {
    const int replicas = job.plan.replicas_of(stage);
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
      note(fmt::format("shard {} has no effect: no stage has replicas", to_string(job.plan.shard)));
    }
    if (rule.name != "bsp") {
      note(fmt::format("rule {} has no effect: no stage has replicas", rule.name));
    }
    return;
  }
  const bool adaptive = train.optimizer != "sgd";
  if (adaptive && !rule.traits.sums_gradients) {
    note(
        fmt::format("optimizer {} is not linear in the gradient, and rule {} applies it to each "
                    "replica's own gradient, so results differ from one process",
                    train.optimizer, rule.name));
  }
  if (!rule.traits.equal_replicas) {
    note(
        fmt::format("rule {}: each replica has its own weights; evaluation uses their consensus, "
                    "and checkpoints hold both",
                    rule.name));
    if (train.clip_norm) {
      note("each replica clips its own gradient; no gradient norm is reported");
    }
  }
}

std::string why_not_sized(const ResolvedRun& job) {
  if (const ConvertedParts* converted = job.model().converted.get(); converted != nullptr) {
    if (!job.workload->streamed || !converted->signature.has_padding_mask()) {
      return "a converted model needs batches with an input `attention_mask` of shape [batch, "
             "length], and must accept any length";
    }
    if (!converted->whole_batch.empty()) {
      return converted->whole_batch;
    }
  } else if (job.workload->streamed || !job.data().train->sample_size(0)) {
    return "the dataset gives no sample sizes (Dataset::sample_size)";
  }
  if (job.model().mixes_samples()) {
    return "batch norm would make the result depend on the assignment";
  }
  return "";
}

void check_assignment(const ResolvedRun& job) {
  if (!job.config.parallel.balances_samples()) {
    return;
  }
  if (const std::string reason = why_not_sized(job); !reason.empty()) {
    throw Error(ErrorCode::kUnsupported,
                fmt::format("samples cannot be balanced over microbatches: {}; set assignment = "
                            "\"in-order\"",
                            reason))
        .at_key("parallel.assignment");
  }
}

}  // namespace millrace::internal
