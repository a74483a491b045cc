#include <gtest/gtest.h>

#include "millrace/planning/config/parse.h"
#include "millrace/runtime/train/prepare/model_memory.h"

namespace millrace {
namespace {

// 120 centres and a subsample of 60. Between the two sizes of memory below, the largest batch
// grows from 9 to all samples.
RunConfig small_kernel_machine() {
  return run_config_from(parse_toml(R"(
    model = {name = "eigenpro", subsample = 60}
    data = {name = "synthetic", samples = 120, height = 3, width = 3}
    train = {batch = 8}
  )",
                                    "run.toml"));
}
constexpr int64_t kSmallHostBytes = 527'500;
constexpr int64_t kLargeHostBytes = 8'000'000'000;

TEST(KernelMachineMemory, DecidesTheStepRule) {
  const auto rule_for = [](int64_t bytes) {
    return load_sized_workload(small_kernel_machine(), bytes).model.step_rule();
  };
  EXPECT_TRUE(rule_for(kSmallHostBytes).reason.ends_with("memory allows 9"));
  EXPECT_TRUE(rule_for(kLargeHostBytes).reason.ends_with("memory allows 120"));
}

}  // namespace

}  // namespace millrace
