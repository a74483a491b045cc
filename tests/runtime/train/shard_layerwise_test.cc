// ZeRO on stages of several units, against training on one rank.
#include <ATen/ops/equal.h>
#include <gtest/gtest.h>

#include <map>
#include <string>
#include <vector>

#include "millrace/planning/schedule/split.h"
#include "millrace/runtime/train/session.h"
#include "tests/runtime/train/train_testing.h"
#include "tests/support/torch/tiny.h"

namespace millrace {
namespace {

constexpr int64_t kUnitWidth = 368;
constexpr int64_t kWideLayerBytes = 8 * kUnitWidth * (kUnitWidth + 1);  // a unit of its own
constexpr int64_t kUnitSamples = 17;  // the third step has one sample: most microbatches are empty

// 12 layers, with four wide weights. The tenth uses the first of them again if `tied`.
Model wide_units(bool tied) {
  Model model = testing::mlp4();
  model.layers.clear();
  model.layers.push_back(linear("in", 8, kUnitWidth));
  for (const std::string name : {"a", "b", "c", "d"}) {
    model.layers.push_back(linear(name, kUnitWidth, kUnitWidth));
    model.layers.push_back(tanh(name + "_tanh"));
  }
  model.layers.push_back(tied ? tied_linear("again", "a", kUnitWidth, kUnitWidth) : gelu("again"));
  model.layers.push_back(tanh("last_tanh"));
  model.layers.push_back(linear("out", kUnitWidth, 4));
  return model;
}

TrainConfig clipped_adam() {
  TrainConfig config = testing::config_of(8, 0.001);
  config.optimizer = "adam";
  config.epsilon = 1e-3;  // a smaller one magnifies the rounding of tiny gradients
  config.clip_norm = 0.5;
  config.groups.push_back({.parameters = {"*.bias"}, .settings = {.lr = 0.004}});
  return config;
}

void train_unit_steps(Session& session, int64_t first, int64_t count) {
  EXPECT_EQ(session.train(testing::mlp4_data(kUnitSamples), SampleOrder(kUnitSamples, 8, 1), 0,
                          first, count, {}),
            count);
}

// Four stages that loop over two ranks, twice.
Plan looped_twice(const Model& model) {
  Plan plan = testing::plan_of(model, {5, 2, 2, 3}, 1, "breadth-first", 2);
  for (int stage = 0; stage < 4; ++stage) {
    plan.stages[static_cast<std::size_t>(stage)].ranks = {stage % 2, stage % 2 + 2};
  }
  plan.workers = 4;
  return plan;
}

Plan sharded_as(Plan plan, Shard shard, Recompute recompute = Recompute::kNothing) {
  plan.shard = shard;
  plan.recompute = recompute;
  return plan;
}

std::map<std::string, Plan> unit_layouts(const Model& model) {
  const auto one_stage = [&](int replicas) {
    return testing::plan_of(model, {12}, replicas, "1f1b", 2);
  };
  const auto pipeline = [&](const char* schedule) {
    return testing::plan_of(model, {5, 7}, 2, schedule, 2);
  };
  Plan unequal = pipeline("1f1b");
  unequal.stages[1].ranks = {2, 3, 4};
  unequal.workers = 5;
  unequal.microbatches = 1;
  using enum Shard;
  return {
      {"zero-1", sharded_as(one_stage(3), kZero1)},
      {"zero-2", sharded_as(one_stage(2), kZero2, Recompute::kLayer)},
      {"zero-3", sharded_as(one_stage(3), kZero3, Recompute::kStage)},
      {"split backward", sharded_as(pipeline("zb-h1"), kZero3, Recompute::kLayer)},
      {"unequal replicas", sharded_as(unequal, kZero3)},
      {"looped", sharded_as(looped_twice(model), kZero3)},
      {"tensor zero-2", split_plan(sharded_as(one_stage(2), kZero2), 2)},
      {"tensor zero-3", split_plan(sharded_as(pipeline("1f1b"), kZero3, Recompute::kStage), 2)},
  };
}

// Each layout makes a step, is evaluated and hands its state to the next one, which makes two more.
TEST(LayerwiseSharding, EveryLayoutTrainsEvaluatesAndResumesLikeOneRank) {
  const Model model = wide_units(true);
  const auto session_of = [&](const Plan& plan) {
    return Session({.model = &model, .plan = plan, .policy = "", .train = clipped_adam()});
  };
  const testing::TensorData data = testing::mlp4_data(kUnitSamples);
  Session single = session_of(testing::plan_of(model, {12}, 1, "1f1b"));
  train_unit_steps(single, 0, 1);
  const double loss = single.evaluator().evaluate(data, 4).loss;
  StateDict handed;
  for (const auto& [name, tensor] : testing::state_of(single)) {
    handed[name] = tensor;
  }
  train_unit_steps(single, 1, 2);
  const std::map<std::string, at::Tensor> expected = testing::state_of(single);

  for (const auto& [layout, plan] : unit_layouts(model)) {
    SCOPED_TRACE(layout);
    Session session = session_of(plan);
    train_unit_steps(session, 0, 1);
    EXPECT_NEAR(session.evaluator().evaluate(data, 4).loss, loss, 1e-9 * loss);
    const std::map<std::string, at::Tensor> own = testing::state_of(session);
    train_unit_steps(session, 2, 1);  // which loading must undo
    ASSERT_EQ(session.state().load(handed), expected.size());
    train_unit_steps(session, 1, 2);
    for (const auto& [name, tensor] : testing::state_of(session)) {
      EXPECT_LE(testing::relative_difference(tensor, expected.at(name)), 1e-9) << name;
      handed[name] = own.at(name);
    }
  }
}

TEST(LayerwiseSharding, OneMicrobatchEqualsUnshardedReplicasBitForBit) {
  const Model model = wide_units(true);
  const auto state_after = [&](Shard shard) {
    Session session({.model = &model,
                     .plan = sharded_as(testing::plan_of(model, {12}, 3, "1f1b"), shard),
                     .policy = "",
                     .train = testing::config_of(8, 0.01)});
    train_unit_steps(session, 0, 3);
    return testing::state_of(session);
  };
  const std::map<std::string, at::Tensor> expected = state_after(Shard::kNothing);
  for (const auto& [name, tensor] : state_after(Shard::kZero3)) {
    EXPECT_TRUE(at::equal(tensor, expected.at(name))) << name;
  }
}

TEST(LayerwiseSharding, HoldsOneUnitOfWeightsAndTwoOfGradientsAndSendsThreeTimesTheModel) {
  const Model model = wide_units(false);
  const double whole = 8.0 * static_cast<double>(model.num_parameters());
  Session session({.model = &model,
                   .plan = sharded_as(testing::plan_of(model, {12}, 4, "1f1b"), Shard::kZero3),
                   .policy = "",
                   .train = clipped_adam()});
  const auto expect_bytes = [&](int64_t found, double expected) {
    EXPECT_NEAR(static_cast<double>(found), expected, 0.001 * whole);
  };
  expect_bytes(session.ranks().held(0).memory().weight_bytes, whole / 4);
  train_unit_steps(session, 0, 1);
  const Trace trace = session.tracer().trace();
  session.evaluator().evaluate(testing::mlp4_data(kUnitSamples), 4);
  for (int rank = 0; rank < 4; ++rank) {
    const MemoryUse& peak = session.ranks().worker(rank).peak_memory();
    expect_bytes(peak.weight_bytes, whole / 4 + kWideLayerBytes);
    expect_bytes(peak.gradient_bytes, whole / 4 + 2 * kWideLayerBytes);
    expect_bytes(peak.optimizer_bytes, 2 * whole / 4);
    expect_bytes(session.ranks().held(0, rank).memory().total(), whole);
    int64_t sent = 0;
    for (const TraceEvent& event : trace.ranks[static_cast<std::size_t>(rank)].events) {
      sent += event.bytes;
    }
    expect_bytes(sent, 3 * whole * 3 / 4);
  }
}

}  // namespace
}  // namespace millrace
