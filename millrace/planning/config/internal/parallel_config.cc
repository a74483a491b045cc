#include "millrace/planning/config/internal/parallel_config.h"

#include <fmt/format.h>

#include <algorithm>
#include <limits>
#include <numeric>
#include <utility>

#include "millrace/base/counted.h"
#include "millrace/base/error.h"
#include "millrace/base/text.h"
#include "millrace/base/value_list.h"
#include "millrace/core/limits.h"
#include "millrace/core/options.h"
#include "millrace/planning/collective/codec.h"
#include "millrace/planning/collective/top_k.h"
#include "millrace/planning/config/hooks.h"
#include "millrace/planning/config/internal/choice.h"
#include "millrace/planning/config/parse.h"
#include "millrace/planning/config/process_workers.h"
#include "millrace/planning/planner/planner.h"
#include "millrace/planning/schedule/policy.h"
#include "millrace/planning/schedule/registry.h"

namespace millrace {
namespace {

std::string name_at(Reader& reader, const char* key, const std::string& fallback) {
  std::string value = reader.text(key, fallback);
  if (value.empty()) {
    throw reader.error(key, "expected a name, found empty text");
  }
  return value;
}

std::vector<int> replicas_from(Reader& reader) {
  const Value* value = reader.raw("replicas");
  if (value == nullptr) {
    return {};
  }
  const bool is_list = value->kind == Value::Kind::kArray;
  const std::vector<int64_t> numbers =
      is_list ? reader.integers("replicas") : std::vector<int64_t>{reader.integer("replicas")};
  if (numbers.empty()) {
    throw reader.error("replicas", "expected a number, or one for each stage, found an empty list");
  }
  std::vector<int> replicas;
  for (const int64_t number : numbers) {
    if (number < 1 || number > kRankLimit) {
      throw reader.error(
          "replicas", fmt::format("expected numbers from 1 to {}, found {}", kRankLimit, number));
    }
    replicas.push_back(static_cast<int>(number));
  }
  return replicas;
}

// Whether stages, replicas and workers can hold together at all.
void check_ranks(const ParallelConfig& config, const Reader& reader) {
  if (config.plan_is_file()) {
    for (const char* key : {"stages", "replicas"}) {
      if (reader.has(key)) {
        throw reader.error(
            key, fmt::format("the plan file {} already sets this; remove the key or the plan file",
                             in_quotes(config.plan)));
      }
    }
    return;
  }
  // schedule_config() checks the layouts in which a rank holds several stages.
  const bool has_chunks = config.chunks.value_or(1) > 1;
  if (!has_chunks && config.stages && *config.stages > config.workers) {
    throw reader.error("stages", fmt::format("{} stages need as many workers, found workers = {}",
                                             *config.stages, config.workers));
  }
  if (config.replicas.empty()) {
    return;
  }
  if (config.stages && config.replicas.size() > 1 &&
      config.replicas.size() != static_cast<std::size_t>(*config.stages)) {
    throw reader.error("replicas", fmt::format("expected one number, or one for each of the {} "
                                               "stages, found {}",
                                               *config.stages, config.replicas.size()));
  }
  int64_t ranks = std::accumulate(config.replicas.begin(), config.replicas.end(), int64_t{0});
  if (config.replicas.size() == 1) {
    ranks *= config.stages.value_or(1);
  }
  if (!has_chunks && ranks > config.workers) {
    throw reader.error("replicas", fmt::format("the stages' replicas need {}, found workers = "
                                               "{}; lower replicas or raise workers",
                                               counted(ranks, "worker"), config.workers));
  }
}

MethodOptions codec_options_from(Reader& reader, const ParallelConfig& config) {
  constexpr int64_t kMaxBits = 64;
  MethodOptions options;
  for (const CodecEntry& entry : codecs()) {
    for (const auto& [key, fallback] : entry.options) {
      if (reader.raw(key) == nullptr) {
        continue;
      }
      if (entry.name != config.codec && entry.name != config.boundary_codec) {
        throw reader.error(key, fmt::format("this is an option of codec {}, but the codec is {}",
                                            entry.name, in_quotes(config.codec)));
      }
      options[key] = static_cast<double>(bounded_count(reader, key, 1, kMaxBits, 1));
    }
  }
  return options;
}

// Every policy's keys are accepted: the schedule may choose the policy, and the planner the
// schedule.
MethodOptions policy_options_from(Reader& reader) {
  MethodOptions options;
  for (const PolicyEntry& entry : policies()) {
    for (const auto& [key, fallback] : entry.options) {
      if (reader.raw(key) == nullptr) {
        continue;
      }
      const double value = reader.number(key, fallback);
      if (!(value >= 0)) {
        throw reader.error(key, fmt::format("expected 0 or more, found {}", value));
      }
      options[key] = value;
    }
  }
  return options;
}

void read_recovery(Reader& reader, ParallelConfig& config) {
  config.max_restarts = static_cast<int>(
      std::min<int64_t>(reader.count("max_restarts", 0, 0), std::numeric_limits<int>::max()));
  if (reader.raw("min_workers") != nullptr) {
    config.min_workers = static_cast<int>(bounded_count(
        reader, "min_workers", 1, config.auto_workers ? kRankLimit : config.workers, 1));
  }
  config.chain_replication_steps = reader.count("chain_replication_steps", 0, 0);
  config.global_replication_steps = reader.count("global_replication_steps", 0, 0);
}

// Also written as 80e9, like the key of a cluster file.
int64_t memory_bytes_from(Reader& reader) {
  constexpr double kMaxBytes = 1e18;
  const double bytes = reader.number("memory_bytes");
  if (bytes < 1 || bytes > kMaxBytes) {
    throw reader.error("memory_bytes",
                       fmt::format("expected 1 to {:g} bytes, found {}", kMaxBytes, bytes));
  }
  return static_cast<int64_t>(bytes);
}

// Whether the planner chooses this key for speed, and not only to fit in memory.
bool planner_chooses(const ParallelConfig& config, const std::string& key) {
  const PlannerTraits planner = planner_traits(config.plan);
  return key == "split" ? planner.chooses_split : key != "shard" && planner.chooses_run;
}

template <typename IsGiven>
void leave_open(ParallelConfig& config, const IsGiven& is_given) {
  for (const std::string key :
       {"schedule", "rule", "microbatches", "recompute", "shard", "split"}) {
    const bool saves_memory =
        key == "shard" || key == "recompute" || (key == "microbatches" && !config.microbatch_size);
    if (!is_given(key.c_str()) && (saves_memory || planner_chooses(config, key))) {
      config.free.push_back(key);
    }
  }
}

// Unset if the key is missing or "auto".
std::optional<int> count_or_auto(Reader& reader, const char* key, int64_t most) {
  const Value* value = reader.raw(key);
  if (value == nullptr || (value->kind == Value::Kind::kString && value->string == "auto")) {
    return std::nullopt;
  }
  return static_cast<int>(bounded_count(reader, key, 1, most));
}

std::string settings_beside_auto_workers() {
  std::vector<std::string> names = {"threads", "pin_threads", "timeout_s", "encrypt",
                                    "the recovery keys"};
  for (const ConfigHooks& method : config_hooks()) {
    if (method.open_settings_text != nullptr) {
      names.emplace_back(method.open_settings_text);
    }
  }
  const std::string last = names.back();
  names.pop_back();
  return join(names, ", ") + " and " + last;
}

// A layout without a number of workers has one.
void settle_auto_workers(ParallelConfig& config, Reader& reader) {
  if (config.auto_workers && stated_workers(config)) {
    if (reader.has("workers")) {
      throw reader.error("workers",
                         fmt::format("\"auto\" leaves the whole layout to the planner, so only {} "
                                     "may be set beside it; give a number of workers",
                                     settings_beside_auto_workers()));
    }
    config.auto_workers = false;
    bounded_count(reader, "min_workers", 1, config.workers, 1);
  }
}

}  // namespace

ParallelConfig internal::parallel_from(Reader& reader) {
  ParallelConfig config;
  const std::optional<int> workers = count_or_auto(reader, "workers", kRankLimit);
  config.workers = workers.value_or(1);
  config.auto_workers = !workers;
  config.threads = count_or_auto(reader, "threads", kThreadLimit);
  config.pin_threads = reader.boolean("pin_threads", config.pin_threads);
  config.plan = name_at(reader, "plan", config.plan);
  if (reader.raw("stages") != nullptr) {
    config.stages = static_cast<int>(bounded_count(reader, "stages", 1, kRankLimit, 1));
  }
  config.replicas = replicas_from(reader);
  config.cluster = name_at(reader, "cluster", config.cluster);
  config.schedule = name_at(reader, "schedule", config.schedule);
  config.policy = reader.text("policy", config.policy);
  config.rule = name_at(reader, "rule", config.rule);
  config.collective = name_at(reader, "collective", config.collective);
  config.codec = name_at(reader, "codec", config.codec);
  config.boundary_codec = name_at(reader, "boundary_codec", config.boundary_codec);
  if (reader.raw("boundary_ratio") != nullptr) {
    config.boundary_ratio = bounded_count(reader, "boundary_ratio", kMinTopKRatio, kMaxTopKRatio);
  }
  config.codec_options = codec_options_from(reader, config);
  config.deal = internal::choice(reader, "deal", {"fixed", "on-demand"}, config.deal);
  config.assignment =
      internal::choice(reader, "assignment", {"in-order", "balanced"}, config.assignment);
  config.microbatches = static_cast<int>(
      bounded_count(reader, "microbatches", 1, kMicrobatchLimit, config.microbatches));
  if (reader.raw("microbatch_size") != nullptr) {
    config.microbatch_size =
        static_cast<int>(bounded_count(reader, "microbatch_size", 1, kMicrobatchLimit, 1));
  }
  config.update = parse_update_rule(
      internal::choice(reader, "update", {"round", "step"}, to_string(config.update)));
  if (reader.raw("chunks") != nullptr) {
    config.chunks = static_cast<int>(bounded_count(reader, "chunks", 1, kRankLimit, 1));
  }
  config.recompute = parse_recompute(internal::choice(
      reader, "recompute", {"none", "stage", "layer"}, to_string(config.recompute)));
  config.shard = parse_shard(internal::choice(
      reader, "shard", {"none", "zero-1", "zero-2", "zero-3"}, to_string(config.shard)));
  config.split = internal::choice(reader, "split", {"none", "tensor", "sequence"}, config.split);
  if (reader.raw("split_parts") != nullptr) {
    config.split_parts = static_cast<int>(bounded_count(reader, "split_parts", 1, kRankLimit, 1));
  }
  config.policy_options = policy_options_from(reader);
  config.timeout_s = reader.number("timeout_s", config.timeout_s);
  config.states_default_timeout = reader.has("timeout_s") && config.timeout_s == kDefaultTimeoutS;
  if (config.timeout_s <= 0) {
    throw reader.error("timeout_s",
                       fmt::format("expected more than 0 seconds, found {}", config.timeout_s));
  }
  config.replan = internal::choice(reader, "replan", {"never", "once", "online"}, config.replan);
  config.link_delay_s = reader.quantity("link_delay_s", config.link_delay_s);
  config.encrypt = reader.boolean("encrypt", config.encrypt);
  read_recovery(reader, config);
  run_config_hooks(&ConfigHooks::read_parallel, reader, config);
  if (reader.raw("memory_bytes") != nullptr) {
    config.memory_bytes = memory_bytes_from(reader);
  }
  if (reader.raw("bucket_bytes") != nullptr) {
    config.bucket_bytes = reader.count("bucket_bytes", 0);
  }
  leave_open(config, [&reader](const char* key) { return reader.raw(key) != nullptr; });
  reader.finish();
  settle_auto_workers(config, reader);
  check_ranks(config, reader);
  return config;
}

ParallelConfig internal::parallel_without_table() {
  ParallelConfig config;
  leave_open(config, [](const char* /*key*/) { return false; });
  config.auto_workers = true;
  return config;
}

Value internal::to_value(const ParallelConfig& parallel) {
  Value p = Value::map();
  p.set("workers", stated_workers(parallel) ? Value::of(parallel.workers) : Value::of("auto"));
  set_if_given(p, "threads", parallel.threads);
  if (!parallel.pin_threads) {
    p.set("pin_threads", Value::of(false));
  }
  // A default that the other key overrides is left out, because stating it is an error.
  const ParallelConfig defaults;
  if (!schedule_has_planner(parallel.schedule) || parallel.plan != defaults.plan) {
    p.set("plan", Value::of(parallel.plan));
  }
  set_if_given(p, "stages", parallel.stages);
  if (parallel.replicas.size() == 1) {
    p.set("replicas", Value::of(parallel.replicas[0]));
  } else if (!parallel.replicas.empty()) {
    p.set("replicas", value_list(parallel.replicas));
  }
  p.set("cluster", Value::of(parallel.cluster));
  const auto set_unless_free = [&](const char* key, Value value) {
    if (std::ranges::count(open_keys(parallel), key) == 0) {
      p.set(key, std::move(value));
    }
  };
  if (!planner_traits(parallel.plan).places_branches || parallel.schedule != defaults.schedule) {
    set_unless_free("schedule", Value::of(parallel.schedule));
  }
  p.set("policy", Value::of(parallel.policy));
  set_unless_free("rule", Value::of(parallel.rule));
  p.set("collective", Value::of(parallel.collective));
  p.set("codec", Value::of(parallel.codec));
  if (parallel.boundary_codec != "none") {
    p.set("boundary_codec", Value::of(parallel.boundary_codec));
  }
  set_if_given(p, "boundary_ratio", parallel.boundary_ratio);
  for (const auto& [key, value] : parallel.codec_options) {
    p.set(key, Value::of(static_cast<int64_t>(value)));
  }
  p.set("deal", Value::of(parallel.deal));
  if (parallel.assignment != defaults.assignment) {
    p.set("assignment", Value::of(parallel.assignment));
  }
  set_unless_free("microbatches", Value::of(parallel.microbatches));
  set_if_given(p, "microbatch_size", parallel.microbatch_size);
  p.set("update", Value::of(to_string(parallel.update)));
  set_if_given(p, "chunks", parallel.chunks);
  set_unless_free("recompute", Value::of(to_string(parallel.recompute)));
  set_unless_free("shard", Value::of(to_string(parallel.shard)));
  set_unless_free("split", Value::of(parallel.split));
  set_if_given(p, "split_parts", parallel.split_parts);
  for (const auto& [key, value] : parallel.policy_options) {
    p.set(key, Value::of(value));
  }
  if (!parallel.timeout().follows_progress) {
    p.set("timeout_s", Value::of(parallel.timeout_s));
  }
  p.set("replan", Value::of(parallel.replan));
  p.set("link_delay_s", Value::of(parallel.link_delay_s));
  if (!parallel.encrypt) {
    p.set("encrypt", Value::of(false));
  }
  p.set("max_restarts", Value::of(parallel.max_restarts));
  set_if_given(p, "min_workers", parallel.min_workers);
  p.set("chain_replication_steps", Value::of(parallel.chain_replication_steps));
  p.set("global_replication_steps", Value::of(parallel.global_replication_steps));
  set_if_given(p, "memory_bytes", parallel.memory_bytes);
  set_if_given(p, "bucket_bytes", parallel.bucket_bytes);
  return p;
}

std::vector<std::string> open_keys(const ParallelConfig& config) {
  std::vector<std::string> keys = config.free;
  std::erase_if(keys, [&config](const std::string& key) {
    return (key == "microbatches" && config.microbatches != 1) ||
           (key == "recompute" && config.recompute != Recompute::kNothing) ||
           (key == "shard" && config.shard != Shard::kNothing);
  });
  return keys;
}

bool has_open_layout(const ParallelConfig& config) {
  ParallelConfig open;
  open.auto_workers = true;
  open.threads = config.threads;
  open.pin_threads = config.pin_threads;
  open.timeout_s = config.timeout_s;
  open.encrypt = config.encrypt;
  open.states_default_timeout = config.states_default_timeout;
  open.free = config.free;
  run_config_hooks(&ConfigHooks::copy_open_settings, config, open);
  return config == open;
}

RunConfig with_stated_defaults(RunConfig config) {
  config.parallel.auto_workers = false;
  std::erase_if(config.parallel.free, [&config](const std::string& key) {
    return !planner_chooses(config.parallel, key);
  });
  return config;
}

}  // namespace millrace
