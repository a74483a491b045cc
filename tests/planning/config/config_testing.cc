#include "tests/planning/config/config_testing.h"

#include <gmock/gmock.h>

#include <algorithm>
#include <optional>
#include <set>

#include "millrace/base/text.h"
#include "millrace/planning/config/parse.h"
#include "tests/base/caught.h"

namespace millrace {
namespace {

void expect_key_unset(const RunKey& key, const Value& root) {
  const Value* value = &root;
  for (const std::string& name : split(key.path, '.')) {
    ASSERT_NE(value, nullptr);
    value = value->find(name);
  }
  EXPECT_EQ(value, nullptr);
}

}  // namespace

RunConfig config_of_settings(const std::vector<std::string>& settings) {
  Document document{"run.toml", Value::map()};
  for (const std::string& setting : settings) {
    apply_setting(document, setting);
  }
  return run_config_from(document, WorkloadSource::kCaller);
}

std::vector<RunKey> keys_with_prefix(const std::string& prefix) {
  std::vector<RunKey> keys = run_keys();
  std::erase_if(keys, [&prefix](const RunKey& key) { return !key.path.starts_with(prefix); });
  EXPECT_FALSE(keys.empty()) << prefix;
  return keys;
}

void expect_key_matches_parser(const RunKey& key, const std::string& toml,
                               const std::function<void(RunConfig&)>& add_late_defaults) {
  SCOPED_TRACE(key.path);
  const auto parsed_with = [&](const std::string& value) {
    Document document = parse_toml("name = 'run'\n" + toml, "run.toml");
    if (!value.empty()) {
      apply_setting(document, key.path + "=" + value);
    }
    RunConfig config = with_stated_defaults(run_config_from(document, WorkloadSource::kCaller));
    if (add_late_defaults) {
      add_late_defaults(config);
    }
    return config;
  };
  const RunConfig unset = parsed_with("");
  const auto is_default = [&](const std::string& value) {
    try {
      return parsed_with(value) == unset;
    } catch (const Error&) {
      return false;
    }
  };
  if (!key.default_value.empty()) {
    EXPECT_TRUE(is_default(key.default_value));
  } else if (key.path != "name") {
    expect_key_unset(key, to_value(unset));
  }
  // If the parser ignored the key in this document, any default would pass.
  for (const char* value : {"7", "0.7", "true", "false", "other"}) {
    EXPECT_EQ(is_default(value), key.default_value == value) << value;
  }
  const Error error = caught([&] { parsed_with("[[]]"); });
  EXPECT_THAT(error.key().value_or(""), ::testing::HasSubstr(key.path));
  EXPECT_THAT(error.message(), ::testing::Not(::testing::HasSubstr("unknown key")));
}

void expect_conflicts(std::span<const Constraint> rows, const std::vector<ConflictCase>& cases) {
  std::set<std::string> messages;
  for (const ConflictCase& each : cases) {
    std::vector<std::string> both = each.first;
    both.insert(both.end(), each.second.begin(), each.second.end());
    SCOPED_TRACE(::testing::PrintToString(both));
    std::optional<Error> conflict;
    if (std::ranges::any_of(run_keys(),
                            [&](const RunKey& key) { return key.path.starts_with(each.key); })) {
      EXPECT_FALSE(find_conflict(run_features(config_of_settings(each.first), {})));
      EXPECT_FALSE(find_conflict(run_features(config_of_settings(each.second), each.layout)));
      conflict = find_conflict(run_features(config_of_settings(both), each.layout));
    } else {
      conflict = caught([&] { config_of_settings(both); });
    }
    ASSERT_TRUE(conflict);
    EXPECT_EQ(conflict->key(), each.key);
    messages.insert(conflict->message());
  }
  EXPECT_EQ(messages.size(), rows.size()) << "a case for each row of the table";
}

}  // namespace millrace
