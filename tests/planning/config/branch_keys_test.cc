#include <gtest/gtest.h>

#include <string>
#include <vector>

#include "millrace/planning/config/load.h"
#include "tests/base/caught.h"
#include "tests/support/needs_methods.h"

namespace millrace {
namespace {

RunConfig parareal_example_with(const std::vector<std::string>& settings) {
  return read_run_config("examples/parareal.toml", settings);
}

TEST(BranchKeys, ThePlannerImpliesItsSchedule) {
  MILLRACE_NEEDS_METHODS();
  const RunConfig config = parareal_example_with({});
  EXPECT_EQ(config.parallel.schedule, "branches");
  EXPECT_EQ(checked_config(config, WorkloadSource::kConfig).parallel, config.parallel);
  EXPECT_EQ(parareal_example_with({"parallel.plan=data-parallel"}).parallel.schedule, "1f1b");
}

TEST(BranchKeys, AConfigurationBuiltInCodeNeedsNoSchedule) {
  MILLRACE_NEEDS_METHODS();
  RunConfig config = parareal_example_with({"parallel.plan=data-parallel"});
  config.parallel.plan = "branches";
  EXPECT_EQ(checked_config(config, WorkloadSource::kConfig).parallel.schedule, "branches");
}

TEST(BranchKeys, AContradictionNamesItsKey) {
  MILLRACE_NEEDS_METHODS();
  const auto rejected_key = [](const std::vector<std::string>& settings) {
    return caught([&] { parareal_example_with(settings); }).key().value_or("");
  };
  EXPECT_EQ(rejected_key({"parallel.schedule=gpipe"}), "parallel.schedule");
  EXPECT_EQ(rejected_key({"parallel.schedule=branches", "parallel.plan=one"}), "parallel.schedule");
  EXPECT_EQ(rejected_key({"parallel.schedule=1f1b"}), "parallel.schedule");
  EXPECT_EQ(rejected_key({"parallel.stages=2"}), "parallel.stages");
  EXPECT_EQ(rejected_key({"parallel.chunks=2"}), "parallel.chunks");
  EXPECT_EQ(rejected_key({"parallel.replicas=[1, 1]"}), "parallel.replicas");
}

}  // namespace
}  // namespace millrace
