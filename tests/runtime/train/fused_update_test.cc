// Updates that bsp fuses with its reduction, against one all-reduce followed by a whole optimizer
// step on every replica.
#include <ATen/ops/equal.h>
#include <gtest/gtest.h>

#include <map>
#include <string>

#include "millrace/model/optim/optimizer.h"
#include "tests/runtime/train/train_testing.h"
#include "tests/support/torch/tiny.h"

namespace millrace {
namespace {

using FusedState = std::map<std::string, at::Tensor>;

// Its presence rules out the fusion.
class IdleObserver final : public UpdateObserver {
 public:
  void before_update(int /*stage*/, int /*replica*/, int64_t /*step*/,
                     const at::Tensor& /*gradient_sum*/, double /*samples*/,
                     const at::Tensor& /*before*/) override {}
  void after_update(int /*stage*/, int /*replica*/, int64_t /*step*/,
                    const at::Tensor& /*after*/) override {}
};

// About 33,000 parameters, so that shares and buckets end within a parameter.
Model wide_fused_model(at::ScalarType dtype) {
  Model model;
  model.name = "wide";
  model.input = {{8}, dtype};
  model.target = {{4}, dtype};
  model.append(linear("linear1", 8, 181));
  model.append(tanh("tanh1"));
  model.append(linear("linear2", 181, 167));
  model.append(tanh("tanh2"));
  model.append(linear("linear3", 167, 4));
  model.loss = half_squared_error();
  return model;
}

SessionSetup fused_setup(const Model& model, const Plan& plan, const std::string& optimizer) {
  TrainConfig config = testing::config_of(6, 0.01);
  config.dtype = dtype_name(model.dtype());
  config.optimizer = optimizer;
  config.weight_decay = 0.1;
  if (optimizer == "sgd") {
    config.momentum = 0.9;
  }
  return {.model = &model, .plan = plan, .policy = "", .train = config};
}

// Six steps in two segments. The last batch has one sample, so some replicas get none.
FusedState state_after_training(const SessionSetup& setup, UpdateObserver* observer = nullptr) {
  const testing::TensorData data = testing::mlp4_data(31);
  const SampleOrder order(data.size(), setup.train.batch, 1);
  Session session(setup);
  session.train(data, order, 0, 0, 2, {}, observer);
  session.train(data, order, 0, 2, 4, {}, observer);
  for (int stage = 0; stage < setup.plan.num_stages(); ++stage) {
    for (int replica = 1; replica < setup.plan.max_replicas(); ++replica) {
      EXPECT_TRUE(at::equal(session.ranks().held(stage, replica).versions.newest(),
                            session.ranks().held(stage, 0).versions.newest()));
    }
  }
  return testing::state_of(session);
}

// The reference runs the rule with one bucket, and an observer.
void expect_unfused_bits(const SessionSetup& setup, UpdateObserver* observer = nullptr) {
  SessionSetup unfused = setup;
  unfused.plan.bucket_bytes = 1 << 30;
  IdleObserver idle;
  const FusedState expected = state_after_training(unfused, &idle);
  const FusedState found = state_after_training(setup, observer);
  ASSERT_EQ(found.size(), expected.size());
  for (const auto& [name, tensor] : expected) {
    EXPECT_TRUE(at::equal(found.at(name), tensor)) << name;
  }
}

void expect_unfused_bits_for_every_optimizer(int64_t bucket_bytes) {
  for (const at::ScalarType dtype : {at::kFloat, at::kDouble}) {
    const Model model = wide_fused_model(dtype);
    for (const OptimizerEntry& optimizer : optimizers()) {
      for (const int replicas : {2, 3}) {
        SCOPED_TRACE(::testing::Message() << optimizer.name << " on " << replicas << " replicas");
        Plan plan = testing::plan_of(model, {5}, replicas, "1f1b");
        plan.bucket_bytes = bucket_bytes;
        expect_unfused_bits(fused_setup(model, plan, optimizer.name));
      }
    }
  }
}

// Under pipedream the first stage writes a new version to another buffer.
void expect_unfused_bits_in_pipelines(int64_t bucket_bytes) {
  const Model model = wide_fused_model(at::kDouble);
  for (const char* schedule : {"1f1b", "pipedream"}) {
    SCOPED_TRACE(schedule);
    Plan plan = testing::plan_of(model, {3, 2}, 2, schedule);
    plan.bucket_bytes = bucket_bytes;
    expect_unfused_bits(fused_setup(model, plan, "adamw"));
  }
}

TEST(EarlyUpdates, KeepTheBitsOfEveryOptimizer) { expect_unfused_bits_for_every_optimizer(20000); }

TEST(EarlyUpdates, KeepTheBitsOfPipelines) { expect_unfused_bits_in_pipelines(20000); }

TEST(SharedUpdates, KeepTheBitsOfEveryOptimizer) { expect_unfused_bits_for_every_optimizer(0); }

TEST(SharedUpdates, KeepTheBitsOfPipelines) { expect_unfused_bits_in_pipelines(0); }

TEST(SharedUpdates, KeepTheBitsAfterASeparateAllReduce) {
  const Model model = wide_fused_model(at::kFloat);
  SessionSetup setup = fused_setup(model, testing::plan_of(model, {5}, 3, "1f1b"), "adam");
  IdleObserver observer;
  expect_unfused_bits(setup, &observer);
  setup.train.clip_norm = 0.01;
  expect_unfused_bits(setup);
}

TEST(SharedUpdates, KeepOneCopyOfTheOptimizerState) {
  const Model model = wide_fused_model(at::kFloat);
  Session session(fused_setup(model, testing::plan_of(model, {5}, 2, "1f1b"), "adam"));
  const auto memory = [&](int replica, std::size_t buffer) {
    return session.ranks().held(0, replica).optimizer->state().at(buffer).tensor.const_data_ptr();
  };
  EXPECT_EQ(memory(0, 0), memory(1, 0));
  EXPECT_EQ(memory(0, 1), memory(1, 1));
  EXPECT_NE(memory(0, 0), memory(0, 1));
}

}  // namespace
}  // namespace millrace
