#include "millrace/planning/config/keys.h"

#include <fmt/format.h>

#include <algorithm>

#include "millrace/base/error.h"
#include "millrace/base/text.h"
#include "millrace/planning/collective/codec.h"
#include "millrace/planning/config/catalog.h"
#include "millrace/planning/config/parse.h"
#include "millrace/planning/schedule/policy.h"

namespace millrace {
namespace {

struct KeyRow {
  const char* path;
  const char* default_value;
  const char* text;
  bool is_shared;
};

// The options of policies and codecs are keys of [parallel]. Entries may share an option.
template <typename Entry>
void add_method_keys(const char* kind, const std::vector<Entry>& entries,
                     std::vector<RunKey>& keys) {
  for (const Entry& entry : entries) {
    for (const auto& [name, fallback] : entry.options) {
      const RunKey key{"parallel." + name, fmt::format("{}", fallback),
                       fmt::format("[Option](formats.md#policy-and-codec-options) of {} `{}`.",
                                   kind, entry.name)};
      const auto listed = std::ranges::find(keys, key.path, &RunKey::path);
      if (listed == keys.end()) {
        keys.push_back(key);
      } else {
        MILLRACE_CHECK(listed->default_value == key.default_value, key.path + " has two defaults");
        listed->text.insert(listed->text.size() - 1, fmt::format(" and {} `{}`", kind, entry.name));
      }
    }
  }
}

void check_table_is_listed(const Value& table, const std::string& prefix) {
  for (const auto& [name, value] : table.object) {
    const std::string path = prefix + name;
    if (std::ranges::count(run_keys(), path, &RunKey::path) == 0) {
      MILLRACE_CHECK(
          std::ranges::count(run_keys(), path, &RunKey::table) > 0,
          path + " needs a row in millrace/planning/config/keys.def or in its method.def");
      check_table_is_listed(value, path + ".");
    }
  }
}

std::string key_section(const std::string& table) {
  std::string text = fmt::format("\n## {}\n\n| key | default | meaning |\n| --- | --- | --- |\n",
                                 table.empty() ? "Top level" : "`[" + table + "]`");
  for (const RunKey& key : run_keys()) {
    if (key.table() == table) {
      text += fmt::format("| `{}` | {} | {} |\n", key.path,
                          key.default_value.empty() ? "" : "`" + key.default_value + "`", key.text);
    }
  }
  return text;
}

// The entries of a registry that have options, which are its first fact.
std::string option_list(const std::string& kind) {
  std::string text;
  for (const CatalogItem& item : find_kind(kind).items) {
    const std::string& options = item.facts.at(0).second;
    if (options.find('=') != std::string::npos) {
      text += fmt::format("- `{}`: `{}`\n", item.name, options);
    }
  }
  return text;
}

Value parsed_train_table(const Document& document) {
  return *to_value(run_config_from(document, WorkloadSource::kCaller)).find("train");
}

// For each model, the defaults of [train] that differ from the usual ones.
std::string model_train_defaults() {
  Document document{"run.toml", Value::map()};
  const Value usual = parsed_train_table(document);
  std::string text;
  for (const CatalogItem& model : find_kind("models").items) {
    document.root.set("model", Value::map()).set("name", Value::of(model.name));
    const Value train = parsed_train_table(document);
    std::vector<std::string> changes;
    for (const auto& [name, value] : train.object) {
      if (const Value* other = usual.find(name); other == nullptr || *other != value) {
        changes.push_back(name + "=" + to_json(value, -1));
      }
    }
    std::vector<std::string> chosen;
    for (const auto& member : usual.object) {
      if (train.find(member.first) == nullptr) {
        chosen.push_back(in_quotes(member.first));
      }
    }
    if (!changes.empty()) {
      text += fmt::format("- `{}`: `{}`{}{}\n", model.name, join(changes, " "),
                          chosen.empty() ? "" : "; the data decides ", join(chosen, " and "));
    }
  }
  return text;
}

}  // namespace

std::string RunKey::table() const {
  const std::size_t dot = path.rfind('.');
  return dot == std::string::npos ? "" : path.substr(0, dot);
}

const std::vector<RunKey>& run_keys() {
  static const std::vector<RunKey> keys = [] {
    static constexpr KeyRow kRows[] = {
#define KEY(path, default_value, text) {path, default_value, text, true},
#include "millrace/planning/config/keys.def"
#undef KEY
#define KEY(path, default_value, text) {path, default_value, text, false},
#include "millrace/methods/registered.def"
#undef KEY
    };
    std::vector<RunKey> all;
    for (const KeyRow& row : kRows) {
      all.push_back({row.path, row.default_value, row.text, row.is_shared});
    }
    add_method_keys("policy", policies(), all);
    add_method_keys("codec", codecs(), all);
    return all;
  }();
  return keys;
}

void check_keys_are_listed(const Value& root) { check_table_is_listed(root, ""); }

std::string keys_page() {
  std::string page =
      "# Keys of run.toml\n\n"
      "Generated by `millrace list keys`. [File formats](formats.md#runtoml) has an example and\n"
      "explains how the keys work together. Only `[model]` and `[data]` are required. `millrace "
      "list`\nnames the schedules, policies, rules, planners, collectives and codecs.\n";
  std::vector<std::string> tables;
  for (const RunKey& key : run_keys()) {
    if (std::ranges::count(tables, key.table()) == 0) {
      tables.push_back(key.table());
      page += key_section(key.table());
    }
  }
  page += "\n## Optimizers\n\nEach takes these keys of `[train]`, with these defaults.\n\n";
  page += option_list("optimizers");
  page += "\n## Models\n\n[Model options](formats.md#model-options) explains these keys.\n\n";
  page += option_list("models");
  page += "\nSome models change the defaults of `[train]`:\n\n" + model_train_defaults();
  page += "\n## Datasets\n\n[Datasets](data.md) explains these keys.\n\n" + option_list("datasets");
  page += "\n## Rules\n\n[Rules](rules.md) explains these keys.\n\n" + option_list("rules");
  return page;
}

}  // namespace millrace
