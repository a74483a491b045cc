#include "millrace/train/prepare/model_memory.h"

#include <gtest/gtest.h>

#include <cmath>
#include <deque>
#include <string>

#include "millrace/config/parse.h"
#include "millrace/train/step_rule.h"
#include "tests/train/broadcast_world.h"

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

TEST(ModelMemory, IsThatOfTheSmallestHostUnlessItIsGiven) {
  RunConfig config = small_kernel_machine();
  std::deque<std::string> sent;
  BroadcastWorld small(0, sent);
  BroadcastWorld large(1, sent);
  EXPECT_EQ(agree_on_model_memory(config, kSmallHostBytes, &small), kSmallHostBytes);
  EXPECT_EQ(agree_on_model_memory(config, kLargeHostBytes, &large), kSmallHostBytes);
  EXPECT_EQ(agree_on_model_memory(config, kLargeHostBytes, nullptr), kLargeHostBytes);
  config.parallel.memory_bytes = 1000;
  EXPECT_EQ(agree_on_model_memory(config, kLargeHostBytes, nullptr), 1000);
}

TEST(ModelMemory, DecidesTheStepRuleOfAKernelMachine) {
  const auto rule_for = [](int64_t bytes) {
    return load_sized_workload(small_kernel_machine(), bytes).model.step_rule();
  };
  EXPECT_TRUE(rule_for(kSmallHostBytes).reason.ends_with("memory allows 9"));
  EXPECT_TRUE(rule_for(kLargeHostBytes).reason.ends_with("memory allows 120"));
}

TEST(ModelMemory, IsReadBackFromAnIdentity) {
  RunIdentity identity;
  EXPECT_FALSE(recorded_model_memory(identity).has_value());
  record_model_memory(kLargeHostBytes, identity);
  EXPECT_EQ(recorded_model_memory(identity).value_or(0), kLargeHostBytes);
}

TEST(ModelStepRule, AllProcessesTakeTheLearningRateOfProcess0) {
  std::deque<std::string> sent;
  for (const int process : {0, 1}) {
    const double own_lr = process == 0 ? 0.1 : std::nextafter(0.1, 1.0);
    Model model;
    model.step_rule = [own_lr] { return StepRule{1, [own_lr](int64_t) { return own_lr; }, ""}; };
    TrainConfig train = small_kernel_machine().train;
    BroadcastWorld world(process, sent);
    apply_step_rule(train, model, &world);
    EXPECT_EQ(train.lr, 0.1) << process;
  }
}

}  // namespace
}  // namespace millrace
