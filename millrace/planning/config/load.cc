#include "millrace/planning/config/load.h"

#include <fmt/format.h>

#include <algorithm>
#include <filesystem>
#include <optional>
#include <string_view>

#include "millrace/base/counted.h"
#include "millrace/base/error.h"
#include "millrace/base/text.h"
#include "millrace/core/cluster.h"
#include "millrace/core/optimizer_keys.h"
#include "millrace/core/plan.h"
#include "millrace/core/profile.h"
#include "millrace/planning/collective/codec.h"
#include "millrace/planning/collective/program.h"
#include "millrace/planning/config/boundary_run.h"
#include "millrace/planning/config/catalog.h"
#include "millrace/planning/config/features.h"
#include "millrace/planning/config/hooks.h"
#include "millrace/planning/planner/plan_run.h"
#include "millrace/planning/rule/rule.h"
#include "millrace/planning/schedule/policy.h"
#include "millrace/planning/schedule/registry.h"

namespace millrace {
namespace {

// Ranks beyond these are not tried when asking whether a schedule takes any number of them.
constexpr int kMostRanksTried = 64;

// The checks that need the registries, each refusal placed where its key stands.
class Checker {
 public:
  Checker(const Document& document, RunConfig& config) : document_(document), config_(config) {}

  void run() {
    if (!config_.model.name.empty()) {
      check_options("model", "models", config_.model.name, config_.model.options);
    }
    check_model_folder();
    if (!config_.data.name.empty()) {
      check_options("data", "datasets", config_.data.name, config_.data.options);
    }
    at("parallel", "rule", [&] { find_rule(parallel().rule); });
    check_rule_options();
    at("parallel", "codec", [&] { make_codec(parallel()); });
    at("parallel", "boundary_codec", [&] { check_boundary_codec(config_); });
    at("parallel", "collective", [&] {
      if (parallel().collective != "auto" && parallel().collective != "fastest") {
        find_collective(parallel().collective);
      }
    });
    at("parallel", "schedule", [&] {
      const Recompute asked = find_schedule(parallel().schedule).builtin->recompute;
      if (parallel().recompute == Recompute::kNothing) {
        config_.parallel.recompute = asked;
      }
    });
    if (!parallel().policy.empty()) {
      at("parallel", "policy", [&] { find_policy(parallel().policy); });
    }
    check_methods();
    settle_train();
    check_cluster();
    check_emulation();
    if (parallel().plan_is_file()) {
      check_plan_file();
    } else {
      at("parallel", "plan", [&] { find_planner(parallel().plan); });
      const PlannerTraits planner = planner_traits(parallel().plan);
      if (!planner.chooses_run) {
        check_schedule(parallel().stages);
      }
      check_combinations(parallel().stages.value_or(planner.single_stage ? 1 : parallel().workers));
    }
  }

 private:
  const ParallelConfig& parallel() const { return config_.parallel; }

  Error error(const char* table, const std::string& key, const std::string& message) const {
    Reader root(document_);
    if (root.raw(table) == nullptr) {  // the default was refused
      return root.error("", message).at_key(fmt::format("{}.{}", table, key));
    }
    Reader reader = root.object(table);
    if (reader.path() == "train" &&
        key.starts_with("groups[")) {  // "groups[1].beta1" has a line of its own
      for (const Reader& group : reader.objects("groups")) {
        const std::string prefix = group.path().substr(reader.path().size() + 1) + ".";
        if (key.starts_with(prefix)) {
          return group.error(key.substr(prefix.size()), message);
        }
      }
    }
    return reader.error(key, message);
  }

  // The same refusal at the place of a key.
  Error placed(const Error& refusal, const char* table, const std::string& key) const {
    const Error place = error(table, key, refusal.message());
    Error result(refusal.code(), refusal.message());
    result.in_file(place.file().value_or(""), place.line().value_or(0));
    return result.at_key(place.key().value_or(key));
  }

  // The same at its own key, "table.key", unless it has a place or no such key.
  Error placed(const Error& refusal) const {
    const std::string path = refusal.key().value_or("");
    const std::size_t dot = path.find('.');
    if (refusal.file() || dot == std::string::npos) {
      return refusal;
    }
    return placed(refusal, path.substr(0, dot).c_str(), path.substr(dot + 1));
  }

  // Runs a check; what it refuses gets the key's place, unless it names a place of its own.
  template <typename Check>
  void at(const char* table, const std::string& key, const Check& check) const {
    try {
      check();
    } catch (const Error& refusal) {
      if (refusal.file()) {
        throw;
      }
      throw placed(refusal, table, key);
    }
  }

  void check_rule_options() const {
    const RuleEntry& rule = find_rule(parallel().rule);
    const auto refuse = [this](const Error& refusal) {
      const std::string key = refusal.key().value_or("");
      if (key.starts_with("rule.")) {
        throw placed(refusal, "rule", key.substr(sizeof("rule.") - 1));
      }
      throw placed(refusal, "parallel", "rule");
    };
    RuleConfig config;
    try {
      config.options = settle_rule(rule, config_.rule_options);
    } catch (const Error& refusal) {
      refuse(refusal);
    }
    // How many replicas a stage gets, the plan says: what suits no number of them is refused here.
    std::optional<Error> first;
    for (config.num_members = parallel().workers; config.num_members >= 1; --config.num_members) {
      try {
        rule.make(config);
        return;
      } catch (const Error& refusal) {
        first = first.value_or(refusal);
      }
    }
    refuse(*first);
  }

  [[noreturn]] void unsupported(const std::string& key, const std::string& message) const {
    throw placed(Error(ErrorCode::kUnsupported, message), "parallel", key);
  }

  void settle_train() {
    std::vector<OptimizerText> offered;
    for (const CatalogItem& item : find_kind("optimizers").items) {
      offered.push_back({item.name, item.facts.front().second});
    }
    try {
      settle_optimizer(config_.train, offered);
    } catch (const Error& refusal) {
      throw placed(refusal, "train", refusal.key().value_or("").substr(sizeof("train.") - 1));
    }
  }

  // "depth=8 width=256": the known keys, and by their defaults the kinds of their values.
  void check_options(const char* table, const char* kind, const std::string& name,
                     const Value& options) const {
    const CatalogItem* item = nullptr;
    at(table, "name", [&] { item = &find_item(find_kind(kind), name); });
    std::vector<std::string> known;
    std::vector<std::string> defaults;
    for (const auto& fact : item->facts) {
      for (const std::string& option : split(fact.second, ' ')) {
        const std::size_t equals = option.find('=');
        if (fact.first == "options" && equals != std::string::npos) {
          known.push_back(option.substr(0, equals));
          defaults.push_back(option.substr(equals + 1));
        }
      }
    }
    for (const auto& [key, value] : options.object) {
      const auto found = std::find(known.begin(), known.end(), key);
      if (found == known.end()) {
        if (std::string_view(table) == "model" && key == "path") {
          throw error(table, key, "model.name and model.path exclude each other; give one");
        }
        std::vector<std::string> names = known;
        names.emplace_back("name");
        throw error(table, key,
                    fmt::format("unknown key{}; {} takes {}", did_you_mean(key, names),
                                in_quotes(name), known.empty() ? "no options" : join(known, ", ")));
      }
      check_kind(table, key, value, defaults[static_cast<std::size_t>(found - known.begin())]);
    }
  }

  void check_kind(const char* table, const std::string& key, const Value& value,
                  const std::string& standard) const {
    const bool yes_or_no = standard == "true" || standard == "false";
    // No default at all, as of a path that must be given, stands for text.
    const bool number =
        !standard.empty() && standard.find_first_not_of("+-.0123456789e") == std::string::npos;
    const bool whole = number && standard.find_first_of(".e") == std::string::npos;
    if (number && std::string_view(table) == "data" && value.kind == Value::Kind::kArray) {
      return;  // a value per axis or channel, which the dataset checks
    }
    const bool names_columns = key.ends_with("_column") || key.ends_with("columns");
    if (std::string_view(table) == "data" && (standard == "auto" || names_columns)) {
      return;  // a value of several kinds, which the dataset checks
    }
    const bool fits = yes_or_no ? value.kind == Value::Kind::kBool
                      : whole   ? value.kind == Value::Kind::kInteger
                      : number
                          ? value.kind == Value::Kind::kInteger || value.kind == Value::Kind::kFloat
                          : value.kind == Value::Kind::kString;
    if (!fits) {
      throw error(table, key,
                  fmt::format("expected {}, found {}",
                              yes_or_no ? "true or false"
                              : whole   ? "a whole number"
                              : number  ? "a number"
                                        : "text between quotes",
                              value.kind == Value::Kind::kString ? in_quotes(value.string)
                                                                 : to_json(value, -1)));
    }
  }

  // Told where it is named; what is wrong inside it is told with its own name and line.
  static void check_exists(const std::string& path, const std::string& hint) {
    if (!std::filesystem::is_regular_file(path)) {
      throw Error(ErrorCode::kBadFile, fmt::format("there is no file {}{}", in_quotes(path), hint));
    }
  }

  void check_model_folder() const {
    if (config_.model.path.empty()) {
      return;
    }
    at("model", "path", [&] {
      std::error_code ignored;
      if (!std::filesystem::is_regular_file(config_.model.path + "/model.json", ignored)) {
        throw Error(ErrorCode::kBadFile,
                    fmt::format("there is no model.json in {}; expected a folder that "
                                "millrace.convert wrote",
                                in_quotes(config_.model.path)));
      }
    });
  }

  void check_cluster() const {
    if (parallel().cluster == "auto") {
      return;
    }
    at("parallel", "cluster", [&] {
      check_exists(parallel().cluster, did_you_mean(parallel().cluster, {"auto"}));
      const Cluster cluster = cluster_from(read_document(parallel().cluster));
      if (cluster.num_devices() < parallel().workers) {
        throw Error(ErrorCode::kInvalidArgument,
                    fmt::format("{} in {}, but workers = {}; use fewer workers or another "
                                "cluster file",
                                counted(cluster.num_devices(), "device"), parallel().cluster,
                                parallel().workers));
      }
      if (config_.emulate) {
        emulated_cluster(*config_.emulate, cluster);
      }
    });
  }

  void check_methods() const {
    Reader root(document_);
    try {
      run_config_hooks(&ConfigHooks::check, root, config_);
    } catch (const Error& refusal) {
      throw placed(refusal);
    }
  }

  void check_emulation() const {
    if (!config_.emulates_model()) {
      return;
    }
    at("emulate", "profile", [&] {
      check_exists(config_.emulate->profile, "");
      profile_from(read_document(config_.emulate->profile));
    });
  }

  // Why the schedule refuses so many ranks, one stage on each, or, where it has a shape of its own,
  // that of run.toml.
  std::optional<std::string> refusal(int ranks, int microbatches) const {
    const ScheduleEntry& entry = find_schedule(parallel().schedule);
    if (entry.builtin->deals) {
      return entry.builtin->offers({ranks, microbatches});
    }
    ParallelConfig config = parallel();
    config.microbatches = microbatches;
    return why_refused(entry, schedule_config(config));
  }

  // Whether the schedule offers what is set; with the stages left free, whether it offers any.
  void check_schedule(std::optional<int> stages) const {
    const int microbatches = parallel().microbatches;
    const int least = stages.value_or(1);
    const int most = stages.value_or(std::min(parallel().workers, kMostRanksTried));
    const auto refused_for_all = [&](int count) {
      for (int ranks = least; ranks <= most; ++ranks) {
        if (!refusal(ranks, count)) {
          return false;
        }
      }
      return true;
    };
    const std::string schedule = parallel().schedule;
    if (refused_for_all(microbatches)) {
      // Named is the key whose change would help.
      constexpr int kCountsTried = 64;
      bool another_count = false;
      for (int count = 1; count <= kCountsTried && !another_count; ++count) {
        another_count = !refused_for_all(count);
      }
      const char* key = another_count ? "microbatches" : stages ? "stages" : "schedule";
      const std::string reason = *refusal(least, microbatches);
      unsupported(key, find_schedule(schedule).builtin->deals
                           ? fmt::format("schedule {}: {}", schedule, reason)
                           : reason);
    }
    check_policy();
  }

  void check_policy() const {
    const std::string schedule = parallel().schedule;
    const std::vector<std::string> fitting = find_schedule(schedule).builtin->policies();
    if (!parallel().policy.empty() &&
        std::find(fitting.begin(), fitting.end(), parallel().policy) == fitting.end()) {
      unsupported("policy",
                  fmt::format("schedule {} does not support weight policy {}; it supports {}",
                              schedule, in_quotes(parallel().policy), join(fitting, ", ")));
    }
  }

  // Planning checks the table again, when replicas, processes and the model are known.
  void check_combinations(int max_stages) const {
    if (const auto conflict = find_conflict(run_features(config_, {.stages = max_stages}))) {
      throw placed(*conflict);
    }
  }

  void check_plan_file() const {
    at("parallel", "plan", [&] {
      check_exists(parallel().plan, "");
      const Plan plan = plan_from(read_document(parallel().plan));
      if (plan.workers > parallel().workers) {
        throw Error(ErrorCode::kInvalidArgument,
                    fmt::format("{} is for {}, but workers = {}; set workers = {}", parallel().plan,
                                counted(plan.workers, "worker"), parallel().workers, plan.workers));
      }
      Plan adopted = plan;
      adopted.schedule = schedule_for(plan, parallel());
      adopted.microbatches = parallel().microbatches;
      check_policy();
      const Schedule schedule = make_schedule(adopted.schedule, schedule_config(adopted));
      check_combinations(plan.num_stages());
      std::optional<int64_t> size;
      if (parallel().microbatch_size) {
        size = *parallel().microbatch_size;
      }
      at("train", "batch", [&] {
        check_batch(config_.train.batch, size, parallel().microbatches,
                    schedule.num_microbatches / adopted.microbatches);
      });
    });
  }

  const Document& document_;
  RunConfig& config_;  // unset keys get what the optimizer and the schedule say
};

}  // namespace

RunConfig checked_document(const Document& document, WorkloadSource source) {
  RunConfig config = run_config_from(document, source);
  Checker(document, config).run();
  return config;
}

RunConfig read_run_config(const std::string& file, const std::vector<std::string>& settings,
                          WorkloadSource source) {
  Document document = read_document(file);
  for (const std::string& setting : settings) {
    apply_setting(document, setting);
  }
  return checked_document(document, source);
}

RunConfig checked_config(const RunConfig& config, WorkloadSource source) {
  Document document{"configuration", to_value(config)};
  if (config.name.empty()) {
    document.root.set("name", Value::of("run"));
  }
  return checked_document(document, source);
}

}  // namespace millrace
