#include "millrace/planning/config/hooks.h"

#include <gmock/gmock.h>

#include "millrace/planning/config/load.h"
#include "tests/base/caught.h"
#include "tests/planning/config/config_testing.h"

namespace millrace {
namespace {

TEST(ConfigHooksTest, AKeyIsInsertedBehindAnotherOrLast) {
  Value root = parse_toml("[t]\na = 1\nc = 3", "run.toml").root;
  insert_config_key(root, "t.b", Value::of(2), "a");
  insert_config_key(root, "t.d", Value::of(4));
  EXPECT_EQ(to_toml(root),
            to_toml(parse_toml("t = {a = 1, b = 2, c = 3, d = 4}", "run.toml").root));
}

TEST(ConfigHooksTest, MethodOptionsAreWrittenAndRejectedIfNoMethodReadsThem) {
  RunConfig config;
  config.train.method_options.set("unheard_of", Value::map()).set("scale", Value::of(2));
  EXPECT_THAT(to_toml(to_value(config)), ::testing::HasSubstr("[train.unheard_of]\nscale = 2"));
  EXPECT_EQ(caught([&] { checked_config(config, WorkloadSource::kCaller); }).key(),
            "train.unheard_of");
}

// Holds with and without the methods.
TEST(ConfigHooksTest, AReleasedFieldIsKeptOrRejectedButNeverDropped) {
  const auto expect_kept_or_rejected = [](const RunConfig& config, const std::string& key,
                                          const std::string& value) {
    if (keys_page().find("| `" + key) != std::string::npos) {
      const RunConfig read = checked_config(config, WorkloadSource::kCaller);
      EXPECT_EQ(read.parallel.graph, config.parallel.graph);
      EXPECT_TRUE(read.train.local == config.train.local);
      EXPECT_TRUE(read.train.out_of_core == config.train.out_of_core);
      return;
    }
    const std::string setting = key + "=" + value;
    for (const Error& error : {caught([&] { checked_config(config, WorkloadSource::kCaller); }),
                               caught([&] { config_of_settings({setting}); })}) {
      EXPECT_EQ(error.key(), key);
      EXPECT_THAT(error.message(), ::testing::HasSubstr("not part of this build"));
    }
  };
  std::vector<RunConfig> configs(3);
  configs[0].parallel.graph = GraphMethod::kBgl;
  expect_kept_or_rejected(configs[0], "parallel.graph", "bgl");
  configs[1].train.local.emplace();
  expect_kept_or_rejected(configs[1], "train.local", "{}");
  configs[2].train.out_of_core.emplace();
  expect_kept_or_rejected(configs[2], "train.out_of_core", "{}");
}

}  // namespace
}  // namespace millrace
