#include "millrace/planning/config/parse.h"

#include <fmt/format.h>

#include <algorithm>
#include <filesystem>
#include <utility>

#include "millrace/base/error.h"
#include "millrace/base/text.h"
#include "millrace/core/limits.h"
#include "millrace/core/options.h"
#include "millrace/planning/config/hooks.h"
#include "millrace/planning/config/internal/branch_keys.h"
#include "millrace/planning/config/internal/parallel_config.h"
#include "millrace/planning/config/internal/train_config.h"
#include "millrace/planning/config/keys.h"

namespace millrace {
namespace {

// `name` and all other keys of [model] or [data].
template <typename Config>
Config named_from(Reader& root, const char* table) {
  Reader reader = root.object(table);
  Config config;
  config.name = reader.text("name");
  if (config.name.empty()) {
    throw reader.error("name", "expected a name, found empty text");
  }
  config.options = internal::options_from(root, table, "name");
  return config;
}

// Beside a name, `path` is an ordinary option, which a user's registered model may declare. load.cc
// rejects it for all other models.
ModelConfig model_from(Reader& root) {
  Reader reader = root.object("model");
  if (reader.has("name") || !reader.has("path")) {
    return named_from<ModelConfig>(root, "model");
  }
  ModelConfig config;
  config.path = reader.text("path");
  if (config.path.empty()) {
    throw reader.error("path", "expected the folder of a converted model, found empty text");
  }
  for (const auto& member : root.raw("model")->object) {
    if (member.first != "path") {
      throw reader.error(member.first,
                         "a converted model (model.path) has no options; remove this key");
    }
  }
  return config;
}

// The data of an emulated model where none is named; samples cost no memory.
DataConfig emulated_data(int64_t batch) {
  constexpr int64_t kSteps = 256;
  DataConfig config;
  config.name = "synthetic";
  config.options.set("samples", Value::of(kSteps * batch));
  config.options.set("test_samples", Value::of(batch));
  config.options.set("height", Value::of(1));
  config.options.set("width", Value::of(16));
  return config;
}

// It becomes a folder's name.
std::string run_name(Reader& reader, const std::string& file) {
  const std::string stem = std::filesystem::path(file).stem().string();
  const bool given = reader.raw("name") != nullptr;
  std::string name = given ? reader.text("name") : stem.empty() ? "run" : stem;
  const bool has_control = std::any_of(name.begin(), name.end(), [](char c) {
    return static_cast<unsigned char>(c) < 0x20 || c == 0x7F;
  });
  if (name.empty() || name == "." || name == ".." || has_control ||
      name.find('/') != std::string::npos) {
    throw reader.error(
        "name", fmt::format("expected a name that can be a folder's, found {}", in_quotes(name)));
  }
  return name;
}

// Replica numbers that the config leaves no choice about; empty when the planner decides.
std::vector<int> fixed_replicas(const ParallelConfig& config) {
  if (!config.replicas.empty()) {
    return config.replicas;
  }
  const bool one_each = config.workers == 1 || config.stages.value_or(0) == config.workers;
  return one_each ? std::vector<int>{1} : std::vector<int>{};
}

// `microbatches` follows from the other three where it is not given; then the equation must hold.
void settle_batch(RunConfig& config, Reader& reader, bool microbatches_given) {
  ParallelConfig& parallel = config.parallel;
  if (parallel.microbatch_size && parallel.leaves("microbatches")) {
    return;  // the planner takes what holds the equation
  }
  const int64_t batch = config.train.batch;
  std::vector<int> replicas = fixed_replicas(parallel);
  const int64_t size = parallel.microbatch_size.value_or(1);
  if (parallel.microbatch_size && !microbatches_given && !replicas.empty()) {
    const int64_t rest = size * *std::max_element(replicas.begin(), replicas.end());
    if (batch % rest == 0 && batch / rest <= kMicrobatchLimit) {
      parallel.microbatches = static_cast<int>(batch / rest);
    }
  }
  if (replicas.empty()) {
    // The planner will choose among 1..workers; refuse what no choice can mend.
    const int64_t rest = size * parallel.microbatches;
    const bool some_fit = parallel.microbatch_size && batch % rest == 0 && batch / rest >= 1 &&
                          batch / rest <= parallel.workers;
    replicas = {some_fit ? static_cast<int>(batch / rest) : 1};
  }
  try {
    check_batch(batch, parallel.microbatch_size, parallel.microbatches,
                *std::max_element(replicas.begin(), replicas.end()));
  } catch (const Error& error) {
    if (reader.has("train")) {
      throw reader.object("train").error("batch", error.message());
    }
    throw reader.error("", error.message()).at_key("train.batch");
  }
}

bool trains_on_full_batch(const RunConfig& config) {
  return std::ranges::any_of(config_hooks(), [&config](const ConfigHooks& method) {
    return method.is_full_batch != nullptr && method.is_full_batch(config);
  });
}

}  // namespace

RunConfig run_config_from(const Document& document, WorkloadSource source) {
  Reader reader(document);
  RunConfig config;
  config.name = run_name(reader, document.file);
  // These tables may be left out: every key in them has a default.
  bool microbatches_given = false;
  if (const Value* parallel = reader.raw("parallel")) {
    Reader table = reader.object("parallel");
    config.parallel = internal::parallel_from(table);
    microbatches_given = parallel->find("microbatches") != nullptr;
  } else {
    config.parallel = internal::parallel_without_table();
  }
  run_config_hooks(&ConfigHooks::before_train, reader, config);
  internal::settle_branch_keys(reader, config.parallel);
  if (reader.raw("train") != nullptr) {
    Reader table = reader.object("train");
    config.train = internal::train_from(table, config.train);
  }
  if (reader.raw("emulate") != nullptr) {
    Reader table = reader.object("emulate");
    config.emulate = emulate_config_from(table, config.parallel.workers);
  }
  if (reader.raw("rule") != nullptr) {
    config.rule_options = internal::options_from(reader, "rule");
  }
  const bool required = source == WorkloadSource::kConfig && !config.emulates_model();
  if (config.emulates_model() && reader.raw("model") != nullptr) {
    throw reader.error("model",
                       fmt::format("[emulate] builds the model from the profile {}; remove "
                                   "[model] or emulate.profile",
                                   in_quotes(config.emulate->profile)));
  }
  if (required || reader.raw("model") != nullptr) {
    config.model = model_from(reader);
  }
  run_config_hooks(&ConfigHooks::after_model, reader, config);
  if (required || reader.raw("data") != nullptr) {
    config.data = named_from<DataConfig>(reader, "data");
  } else if (config.emulates_model()) {
    config.data = emulated_data(config.train.batch);
  }
  reader.finish();
  check_keys_are_listed(document.root);
  if (!trains_on_full_batch(config)) {
    settle_batch(config, reader, microbatches_given);
  }
  return config;
}

Value to_value(const RunConfig& config) {
  Value root = Value::map();
  root.set("name", Value::of(config.name));
  const auto add_named = [&root](const char* table, const std::string& name, const Value& options) {
    Value& value = root.set(table, Value::map());
    value.set("name", Value::of(name));
    for (const auto& [key, option] : options.object) {
      value.set(key, option);
    }
  };
  if (!config.emulates_model() && !config.model.name.empty()) {
    add_named("model", config.model.name, config.model.options);
  }
  if (!config.emulates_model() && !config.model.path.empty()) {
    // A name or options beside the path are kept, so that checked_config() reports them.
    const Value* named = root.find("model");
    Value model = named != nullptr ? *named : config.model.options;
    model.set("path", Value::of(config.model.path));
    root.set("model", std::move(model));
  }
  if (!config.data.name.empty()) {
    add_named("data", config.data.name, config.data.options);
  }

  Value& parallel = root.set("parallel", internal::to_value(config.parallel));
  for (const auto& [key, value] : config.parallel.method_options.object) {
    parallel.set(key, value);
  }
  if (!config.rule_options.object.empty()) {
    root.set("rule", config.rule_options);
  }
  Value& train = root.set("train", internal::to_value(config.train));
  if (trains_on_full_batch(config)) {
    std::erase_if(train.object, [](const auto& member) { return member.first == "batch"; });
  }
  if (config.emulate) {
    root.set("emulate", to_value(*config.emulate));
  }
  for (const auto& [name, table] : config.method_options.object) {
    root.set(name, table);
  }
  return root;
}

}  // namespace millrace
