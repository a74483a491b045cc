#include "millrace/planning/config/internal/train_config.h"

#include <fmt/format.h>

#include <limits>
#include <string_view>

#include "millrace/base/error.h"
#include "millrace/base/text.h"
#include "millrace/base/value_list.h"
#include "millrace/core/device_name.h"
#include "millrace/core/limits.h"
#include "millrace/core/lr_schedule.h"
#include "millrace/core/optimizer_keys.h"
#include "millrace/planning/config/hooks.h"
#include "millrace/planning/config/internal/choice.h"

namespace millrace::internal {
namespace {

double positive(Reader& reader, const char* key, const char* what, double fallback) {
  const double value = reader.number(key, fallback);
  if (value <= 0) {
    throw reader.error(key, fmt::format("expected {} above 0, found {}", what, value));
  }
  return value;
}

std::optional<double> read_key(Reader& reader, const OptimizerKey& key) {
  if (reader.raw(key.name) == nullptr) {
    return std::nullopt;
  }
  const double value = key.range == OptimizerKey::Range::kCount
                           ? static_cast<double>(reader.integer(key.name))
                           : reader.number(key.name);
  if (!in_range(value, key.range)) {
    throw reader.error(key.name, fmt::format("expected {}, found {}", to_string(key.range), value));
  }
  return value;
}

std::optional<bool> read_flag(Reader& reader, const OptimizerFlag& flag) {
  if (reader.raw(flag.name) == nullptr) {
    return std::nullopt;
  }
  return reader.boolean(flag.name);
}

ParameterGroup read_group(Reader& reader) {
  ParameterGroup group;
  group.parameters = reader.texts("parameters");
  if (reader.raw("lr") != nullptr) {
    group.settings.lr = reader.quantity("lr");
  }
  for (const OptimizerKey& key : optimizer_keys()) {
    if (key.group_member != nullptr) {
      group.settings.*key.group_member = read_key(reader, key);
    } else if (reader.has(key.name)) {
      throw reader.error(key.name, "this key applies to all parameters; move it to [train]");
    }
  }
  for (const OptimizerFlag& flag : optimizer_flags()) {
    group.settings.*flag.group_member = read_flag(reader, flag);
  }
  reader.finish();
  return group;
}

Value group_value(const ParameterGroup& group) {
  Value table = Value::map();
  table.set("parameters", value_list(group.parameters));
  set_if_given(table, "lr", group.settings.lr);
  for (const OptimizerKey& key : optimizer_keys()) {
    if (key.group_member != nullptr) {
      set_if_given(table, key.name, group.settings.*key.group_member);
    }
  }
  for (const OptimizerFlag& flag : optimizer_flags()) {
    set_if_given(table, flag.name, group.settings.*flag.group_member);
  }
  return table;
}

void read_optimizer(Reader& reader, TrainConfig& config) {
  config.optimizer = reader.text("optimizer", config.optimizer);
  for (const OptimizerKey& key : optimizer_keys()) {
    if (const std::optional<double> value = read_key(reader, key)) {
      config.*key.member = value;
    }
  }
  for (const OptimizerFlag& flag : optimizer_flags()) {
    config.*flag.member = read_flag(reader, flag);
  }
  if (reader.raw("groups") != nullptr) {
    for (Reader& group : reader.objects("groups")) {
      config.groups.push_back(read_group(group));
    }
  }
}

void read_milestones(Reader& reader, TrainConfig& config) {
  if (reader.raw("lr_milestones") == nullptr) {
    return;
  }
  config.lr_milestones = reader.integers("lr_milestones");
  int64_t before = 0;
  for (const int64_t epoch : config.lr_milestones) {
    if (epoch <= before) {
      throw reader.error(
          "lr_milestones",
          fmt::format("expected increasing epochs from 1, found {} after {}", epoch, before));
    }
    before = epoch;
  }
}

void read_lr(Reader& reader, TrainConfig& config) {
  config.lr = positive(reader, "lr", "a rate", config.lr);
  std::vector<std::string> names;
  for (const LrScheduleEntry& entry : lr_schedules()) {
    names.emplace_back(entry.name);
  }
  config.lr_schedule = choice(reader, "lr_schedule", names, config.lr_schedule);
  config.warmup_steps = reader.count("warmup_steps", 0, config.warmup_steps);
  config.lr_scaling = choice(reader, "lr_scaling", {"none", "replicas"}, config.lr_scaling);
  if (reader.raw("lr_step_epochs") != nullptr) {
    config.lr_step_epochs = reader.count("lr_step_epochs", 1);
  }
  read_milestones(reader, config);
  config.lr_decay = positive(reader, "lr_decay", "a factor", config.lr_decay);
  config.lr_power = positive(reader, "lr_power", "a power", config.lr_power);
  config.lr_end = reader.quantity("lr_end", config.lr_end);
  for (const char* key : {"lr_step_epochs", "lr_milestones", "lr_decay", "lr_power", "lr_end"}) {
    if (!reader.has(key) || takes_key(find_lr_schedule(config.lr_schedule).keys, key)) {
      continue;
    }
    std::vector<std::string> users;
    for (const LrScheduleEntry& entry : lr_schedules()) {
      if (takes_key(entry.keys, key)) {
        users.emplace_back(entry.name);
      }
    }
    throw reader.error(key, fmt::format("lr_schedule {} does not use this key; {} does",
                                        in_quotes(config.lr_schedule), join(users, " or ")));
  }
  if (config.lr_schedule == "step" &&
      config.lr_step_epochs.has_value() == !config.lr_milestones.empty()) {
    throw reader.error("lr_schedule",
                       "expected exactly one of lr_step_epochs (an interval) and lr_milestones (a "
                       "list of epochs) with lr_schedule `step`");
  }
}

void read_precision(Reader& reader, TrainConfig& config) {
  const std::string name = choice(reader, "precision", {"full", "bf16", "fp16"}, "full");
  for (const Precision each : {Precision::kBf16, Precision::kFp16}) {
    config.precision = to_string(each) == name ? each : config.precision;
  }
  // Another precision ignores these, so that one word switches a run.
  const double scale = reader.quantity("loss_scale", config.loss_scale);
  const int64_t steps = reader.count("loss_scale_steps", 1, config.loss_scale_steps);
  if (scale < LossScale::kLeast || scale > LossScale::kMost) {
    throw reader.error("loss_scale", fmt::format("expected 1 to 2^40, found {}", scale));
  }
  if (config.scales_loss()) {
    config.loss_scale = scale;
    config.loss_scale_steps = steps;
  }
}

CpuKernels read_kernels(Reader& reader) {
  const std::string name =
      choice(reader, "kernels", {"auto", "direct", "libtorch", "int8"}, "auto");
  return name == "auto"     ? CpuKernels::kAuto
         : name == "direct" ? CpuKernels::kDirect
         : name == "int8"   ? CpuKernels::kInt8
                            : CpuKernels::kLibtorch;
}

std::string read_device(Reader& reader, const std::string& fallback) {
  std::string device = reader.text("device", fallback);
  if (!is_device_name(device)) {
    throw reader.error("device", fmt::format("expected `cpu`, `cuda`, or `cuda:N` with N from 0 to "
                                             "99, found `{}`",
                                             device));
  }
  return device;
}

}  // namespace

TrainConfig train_from(Reader& reader, const TrainConfig& defaults) {
  TrainConfig config = defaults;
  config.epochs = reader.count("epochs", 1, config.epochs);
  if (reader.raw("max_steps") != nullptr) {
    config.max_steps = reader.count("max_steps", 1);
  }
  constexpr int64_t kBatchLimit = int64_t{1} << 30;
  config.batch = bounded_count(reader, "batch", 1, kBatchLimit, config.batch);
  read_optimizer(reader, config);
  read_lr(reader, config);
  if (reader.raw("clip_norm") != nullptr) {
    config.clip_norm = positive(reader, "clip_norm", "a norm", 1);
  }
  config.init_weights = reader.text("init_weights", config.init_weights);
  config.dtype = choice(reader, "dtype", {"float32", "float64"}, config.dtype);
  read_precision(reader, config);
  config.kernels = read_kernels(reader);
  run_config_hooks(&ConfigHooks::read_train, reader, config);
  config.device = read_device(reader, config.device);
  config.seed = static_cast<uint64_t>(reader.count("seed", 0, 1));
  config.batch_norm = choice(reader, "batch_norm", {"per_microbatch", "deferred", "per_replica"},
                             config.batch_norm);
  config.loading = choice(reader, "loading", {"parallel", "inline"}, config.loading);
  config.eval_every_epochs = reader.count("eval_every_epochs", 0, config.eval_every_epochs);
  config.checkpoint_every_epochs =
      reader.count("checkpoint_every_epochs", 0, config.checkpoint_every_epochs);
  config.checkpoint_every_steps =
      reader.count("checkpoint_every_steps", 0, config.checkpoint_every_steps);
  config.checkpoint_every_s = reader.quantity("checkpoint_every_s", config.checkpoint_every_s);
  if (reader.raw("checkpoint_in_background") != nullptr) {
    config.checkpoint_in_background = reader.boolean("checkpoint_in_background");
  }
  config.on_nonfinite =
      choice(reader, "on_nonfinite", {"stop", "skip", "continue"}, config.on_nonfinite);
  config.drop_last = reader.boolean("drop_last", config.drop_last);
  config.keep_checkpoints = reader.count("keep_checkpoints", 0, config.keep_checkpoints);
  reader.finish();
  return config;
}

Value to_value(const TrainConfig& config) {
  MILLRACE_CHECK(config.seed <= static_cast<uint64_t>(std::numeric_limits<int64_t>::max()),
                 "a seed above 2^63-1 cannot be written to a file");
  Value table = Value::map();
  table.set("epochs", Value::of(config.epochs));
  set_if_given(table, "max_steps", config.max_steps);
  if (!config.auto_batch) {
    table.set("batch", Value::of(config.batch));
  }
  table.set("optimizer", Value::of(config.optimizer));
  for (const OptimizerKey& key : optimizer_keys()) {
    if (const std::optional<double>& value = config.*key.member) {
      table.set(key.name, key.range == OptimizerKey::Range::kCount
                              ? Value::of(static_cast<int64_t>(*value))
                              : Value::of(*value));
    }
  }
  for (const OptimizerFlag& flag : optimizer_flags()) {
    set_if_given(table, flag.name, config.*flag.member);
  }
  if (!config.auto_lr) {
    table.set("lr", Value::of(config.lr));
  }
  table.set("lr_schedule", Value::of(config.lr_schedule));
  table.set("warmup_steps", Value::of(config.warmup_steps));
  table.set("lr_scaling", Value::of(config.lr_scaling));
  const std::string keys = find_lr_schedule(config.lr_schedule).keys;
  set_if_given(table, "lr_step_epochs", config.lr_step_epochs);
  if (!config.lr_milestones.empty()) {
    table.set("lr_milestones", value_list(config.lr_milestones));
  }
  for (const auto& [key, value] :
       {std::pair("lr_decay", config.lr_decay), std::pair("lr_power", config.lr_power),
        std::pair("lr_end", config.lr_end)}) {
    if (takes_key(keys, key)) {
      table.set(key, Value::of(value));
    }
  }
  set_if_given(table, "clip_norm", config.clip_norm);
  if (!config.init_weights.empty()) {
    table.set("init_weights", Value::of(config.init_weights));
  }
  table.set("dtype", Value::of(config.dtype));
  if (config.precision != Precision::kFull) {
    table.set("precision", Value::of(to_string(config.precision)));
  }
  if (config.scales_loss()) {
    table.set("loss_scale", Value::of(config.loss_scale));
    table.set("loss_scale_steps", Value::of(config.loss_scale_steps));
  }
  if (config.kernels != CpuKernels::kAuto) {
    table.set("kernels", Value::of(to_string(config.kernels)));
  }
  table.set("device", Value::of(config.device));
  table.set("seed", Value::of(static_cast<int64_t>(config.seed)));
  table.set("batch_norm", Value::of(config.batch_norm));
  table.set("loading", Value::of(config.loading));
  table.set("eval_every_epochs", Value::of(config.eval_every_epochs));
  table.set("checkpoint_every_epochs", Value::of(config.checkpoint_every_epochs));
  table.set("checkpoint_every_steps", Value::of(config.checkpoint_every_steps));
  table.set("checkpoint_every_s", Value::of(config.checkpoint_every_s));
  set_if_given(table, "checkpoint_in_background", config.checkpoint_in_background);
  table.set("keep_checkpoints", Value::of(config.keep_checkpoints));
  table.set("on_nonfinite", Value::of(config.on_nonfinite));
  table.set("drop_last", Value::of(config.drop_last));
  for (const auto& [name, options] : config.method_options.object) {
    table.set(name, options);
  }
  if (!config.groups.empty()) {
    table.set("groups", value_list(config.groups, group_value));
  }
  return table;
}

}  // namespace millrace::internal
