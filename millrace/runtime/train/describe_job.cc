// What is printed of a job before it trains.
#include <fmt/format.h>

#include <string>
#include <utility>
#include <vector>

#include "millrace/base/counted.h"
#include "millrace/base/rate.h"
#include "millrace/base/text.h"
#include "millrace/core/lr_schedule.h"
#include "millrace/core/optimizer_keys.h"
#include "millrace/planning/rule/rule.h"
#include "millrace/runtime/train/prepare.h"
#include "millrace/runtime/train/prepare/core_choice.h"
#include "millrace/runtime/train/prepare/hooks.h"

namespace millrace {
namespace {

// "easgd: tau 10, alpha 0.5; parts dealt on demand"
std::string describe_rule(const ResolvedRun& job) {
  std::string text = job.plan.rule;
  const Value options = settle_rule(find_rule(job.plan.rule), job.plan.rule_options).values();
  const char* separator = ": ";
  for (const auto& [key, value] : options.object) {
    text += fmt::format("{}{} {}", std::exchange(separator, ", "), key,
                        value.kind == Value::Kind::kString ? value.string : to_json(value, -1));
  }
  return job.config.parallel.deal == "on-demand" ? text + "; dynamic load balancing" : text;
}

// "adam: lr 0.001, cosine after 100 warm-up steps; beta1 0.9, ..."
std::string describe_optimizer(const TrainConfig& config) {
  std::string text = fmt::format("{}: lr {}, {}", config.optimizer, config.lr, config.lr_schedule);
  if (config.warmup_steps > 0) {
    text += fmt::format(" after {}", counted(config.warmup_steps, "warm-up step"));
  }
  if (config.lr_scaling == "replicas") {
    text += ", x";
    for (int64_t epoch = 0; epoch <= 5; ++epoch) {
      text += fmt::format("{}{:.3g}", epoch == 0 ? " " : ", ",
                          scale_of_epoch(config.lr_replicas, epoch));
    }
    text += fmt::format(" in epochs 0 to 5 and on ({})", counted(config.lr_replicas, "replica"));
  }
  std::vector<std::string> keys;
  for (const OptimizerKey& key : optimizer_keys()) {
    if (config.*key.member) {
      keys.push_back(fmt::format("{} {}", key.name, *(config.*key.member)));
    }
  }
  if (config.nesterov.value_or(config.optimizer == "muon")) {
    keys.emplace_back("Nesterov");
  }
  if (config.centered.value_or(false)) {
    keys.emplace_back("centered");
  }
  if (config.groups.size() > 1) {
    keys.push_back(fmt::format("{} parameter groups", config.groups.size()));
  }
  if (config.clip_norm) {
    keys.push_back(fmt::format("clipped at norm {}", *config.clip_norm));
  }
  return keys.empty() ? text : text + "; " + join(keys, ", ");
}

std::string describe_batch(const ResolvedRun& job) {
  const std::string equation = batch_equation(
      job.config.train.batch, job.config.parallel.microbatches, job.num_split_replicas);
  return fmt::format("batch     {}\n", equation.substr(equation.find(' ') + 1));
}

std::string describe_model_and_data(const ResolvedRun& job) {
  const RunConfig& config = job.config;
  std::string text =
      fmt::format("model     {}: {}, {}, {}\n", job.model().name,
                  counted(std::ssize(job.model().layers), "layer"),
                  counted(job.model().num_parameters(), "parameter"),
                  config.train.precision == Precision::kFull
                      ? config.train.dtype
                      : to_string(config.train.precision) + " with float32 master weights");
  if (!job.workload->streamed) {
    text += fmt::format(
        "data      {}: {} training and {}\n",
        config.data.name.empty() ? "given in code" : config.data.name,
        format_count(job.data().train->size()),
        counted(job.data().test == nullptr ? 0 : job.data().test->size(), "test sample"));
  }
  return text;
}

// "2 stages, schedule 1f1b, 8 microbatches". Leaves out what has no effect.
std::vector<std::string> parallel_methods(const Plan& plan, const PlanningMode* mode) {
  if (mode != nullptr && mode->full_batch != nullptr) {
    return {mode->full_batch->describe_briefly(plan)};
  }
  std::vector<std::string> methods;
  const auto add_if = [&methods](bool applies, std::string text) {
    if (applies) {
      methods.push_back(std::move(text));
    }
  };
  const bool has_stages = plan.num_stages() > 1;
  const bool has_replicas = plan.max_replicas() > 1;
  if (mode != nullptr) {
    methods.emplace_back(mode->name);
  }
  add_if(has_stages, fmt::format("{} stages, schedule {}", plan.num_stages(), plan.schedule));
  add_if(has_replicas, fmt::format("data parallel, rule {}", plan.rule));
  add_if(plan.microbatches > 1, counted(plan.microbatches, "microbatch"));
  const bool by_sequence = is_context_parallel(plan.layer_splits, plan.split_parts);
  add_if(by_sequence, fmt::format("{} sequence parts", plan.split_parts));
  add_if(plan.split_parts > 1 && !by_sequence,
         fmt::format("tensor-parallel degree {}{}", plan.has_mixed_degrees() ? "up to " : "",
                     plan.split_parts));
  add_if(has_replicas && plan.shard != Shard::kNothing, to_string(plan.shard));
  add_if(plan.recompute != Plan().recompute, "activation checkpointing");
  return methods;
}

std::string describe_chosen_plan(const ResolvedRun& job, int num_processes) {
  constexpr std::size_t kPlanColumns = 100;
  std::string text = "plan      " + internal::describe_cores(job);
  if (num_processes > 1) {
    text += " in " + counted(num_processes, "process");
  }
  if (job.config.train.device != "cpu") {
    text += " on " + job.config.train.device;
  }
  if (const std::string methods =
          join(parallel_methods(job.plan, find_planning_mode(job.config)), ", ");
      !methods.empty()) {
    text += text.size() + 2 + methods.size() <= kPlanColumns ? ": " : ":\n          ";
    text += methods;
  }
  return text + "\n";
}

std::string describe_predicted_step(const ResolvedRun& job) {
  const double step_s = job.predicted.step_s;
  std::string text = fmt::format("predicted {} per step", format_seconds(step_s));
  if (step_s > 0 && find_full_batch_planner(job.config) == nullptr) {
    const int64_t batch = job.config.train.batch;
    text += fmt::format(" of {}, {} samples/s", counted(batch, "sample"),
                        format_rate(static_cast<double>(batch) / step_s));
  }
  for (const Alternative& row : job.alternatives) {
    if (job.plan.num_stages() > 1 && row.name == kDataParallelAlternative && row.predicted_s > 0) {
      text += fmt::format("; data parallel would take {}", format_seconds(row.predicted_s));
    }
  }
  return text;
}

}  // namespace

std::string describe_briefly(const ResolvedRun& job, int num_processes) {
  return describe_model_and_data(job) + describe_chosen_plan(job, num_processes) +
         describe_predicted_step(job);
}

std::string describe(const ResolvedRun& job) {
  const RunConfig& config = job.config;
  std::string text = describe_model_and_data(job);
  const FullBatchPlanner* full_batch = find_full_batch_planner(config);
  text += full_batch != nullptr ? full_batch->describe(job) : describe_batch(job);
  text += fmt::format("optimizer {}\n", describe_optimizer(config.train));
  text += fmt::format("schedule  {}, rule {}", job.plan.schedule, describe_rule(job));
  text += job.plan.shard == Shard::kNothing
              ? "\n"
              : fmt::format(", state sharded by {}\n", to_string(job.plan.shard));
  if (job.plan.threads > 1) {
    text += fmt::format("threads   {} per worker\n", job.plan.threads);
  }
  text += fmt::format("plan      {} (by {})\n\n", describe(job.plan), job.plan.planner);
  TextTable alternatives({"predicted", "step", "samples/s", "stages"});
  for (const Alternative& row : job.alternatives) {
    const bool simulated = row.predicted_s > 0;
    alternatives.row(
        {row.name,
         simulated             ? format_seconds(row.predicted_s)
         : row.objective_s > 0 ? "about " + format_seconds(row.objective_s)
                               : "-",
         simulated ? format_rate(static_cast<double>(config.train.batch) / row.predicted_s) : "-",
         row.plan});
  }
  text += alternatives.str() + "\n";
  if (const std::string range = describe_step_range(job.predicted.trace); !range.empty()) {
    text += fmt::format("predicted range: {} per step, from the spread of the profile\n\n", range);
  }
  TextTable memory({"memory", "weights", "gradients", "optimizer", "stash", "boundary tensors",
                    "checkpoint", "total", "limit"});
  for (std::size_t rank = 0; rank < job.plan.memory.size(); ++rank) {
    const MemoryUse& use = job.plan.memory[rank];
    const auto bytes = [](int64_t n) { return format_bytes(static_cast<double>(n)); };
    memory.row({fmt::format("rank {}", rank), bytes(use.weight_bytes), bytes(use.gradient_bytes),
                bytes(use.optimizer_bytes), bytes(use.stash_bytes), bytes(use.border_bytes),
                bytes(use.checkpoint_bytes), bytes(use.total_while_saving()),
                format_bytes(job.cluster.memory_of(static_cast<int>(rank)))});
  }
  text += memory.str();
  int64_t process_bytes = 0;
  for (const MemoryUse& use : job.plan.memory) {
    process_bytes = std::max(process_bytes, use.process_bytes);
  }
  if (process_bytes > 0) {
    text += fmt::format("a process also holds up to {} of code, data and heap\n",
                        format_bytes(static_cast<double>(process_bytes)));
  }
  for (const std::string& note : job.notes) {
    text += "\nnote: " + note + "\n";
  }
  return text;
}

}  // namespace millrace
