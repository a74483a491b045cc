#include "millrace/planning/config/hooks.h"

#include <gmock/gmock.h>

#include "millrace/planning/config/load.h"
#include "tests/base/caught.h"
#include "tests/planning/config/config_testing.h"

namespace millrace {
namespace {

TEST(ConfigHooksTest, MethodOptionsAreWrittenAndRejectedIfNoMethodReadsThem) {
  RunConfig config;
  config.train.method_options.set("unheard_of", Value::map()).set("scale", Value::of(2));
  EXPECT_THAT(to_toml(to_value(config)), ::testing::HasSubstr("[train.unheard_of]\nscale = 2"));
  EXPECT_EQ(caught([&] { checked_config(config, WorkloadSource::kCaller); }).key(),
            "train.unheard_of");
}

TEST(ConfigHooksTest, SoAreThoseOfParallelAndOfTheTopLevel) {
  RunConfig with_key;
  with_key.parallel.method_options.set("unheard_of", Value::of(2));
  EXPECT_EQ(caught([&] { checked_config(with_key, WorkloadSource::kCaller); }).key(),
            "parallel.unheard_of");
  RunConfig with_table;
  with_table.method_options.set("unheard_of", Value::map());
  EXPECT_EQ(caught([&] { checked_config(with_table, WorkloadSource::kCaller); }).key(),
            "unheard_of");
}

}  // namespace
}  // namespace millrace
