#include "millrace/runtime/train/prepare/model_memory.h"

#include <gtest/gtest.h>

#include <cmath>
#include <deque>
#include <string>

#include "millrace/runtime/train/step_rule.h"
#include "tests/runtime/train/broadcast_world.h"

namespace millrace {
namespace {

constexpr int64_t kSmallHostBytes = 527'500;
constexpr int64_t kLargeHostBytes = 8'000'000'000;

TEST(ModelMemory, IsThatOfTheSmallestHostUnlessItIsGiven) {
  RunConfig config;
  std::deque<std::string> sent;
  BroadcastWorld small(0, sent);
  BroadcastWorld large(1, sent);
  EXPECT_EQ(agree_on_model_memory(config, kSmallHostBytes, &small), kSmallHostBytes);
  EXPECT_EQ(agree_on_model_memory(config, kLargeHostBytes, &large), kSmallHostBytes);
  EXPECT_EQ(agree_on_model_memory(config, kLargeHostBytes, nullptr), kLargeHostBytes);
  config.parallel.memory_bytes = 1000;
  EXPECT_EQ(agree_on_model_memory(config, kLargeHostBytes, nullptr), 1000);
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
    TrainConfig train;
    train.batch = 8;
    train.auto_lr = true;
    train.lr = 1;
    BroadcastWorld world(process, sent);
    apply_step_rule(train, model, &world);
    EXPECT_EQ(train.lr, 0.1) << process;
  }
}

}  // namespace
}  // namespace millrace
