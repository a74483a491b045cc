// [train] on_nonfinite inside a session: "stop" names the gradient, "skip" leaves no trace of a
// step.
#include <ATen/ops/equal.h>
#include <ATen/ops/isfinite.h>
#include <gmock/gmock.h>

#include <cmath>
#include <limits>
#include <numeric>

#include "millrace/planning/rule/rule.h"
#include "millrace/planning/schedule/registry.h"
#include "millrace/planning/schedule/split.h"
#include "tests/base/caught.h"
#include "tests/runtime/train/train_testing.h"
#include "tests/support/torch/tiny.h"

#if __has_include(<gloo/context.h>)
#include "tests/comm/joined/joined_testing.h"
#endif

namespace millrace {
namespace {

using ::testing::ElementsAre;
using ::testing::HasSubstr;
using testing::plan_of;
using testing::state_of;
using State = std::map<std::string, at::Tensor>;

constexpr double kNan = std::numeric_limits<double>::quiet_NaN();
constexpr double kInfinity = std::numeric_limits<double>::infinity();
constexpr int64_t kBadStep = 2;  // from 0
constexpr int64_t kNumSteps = 5;
constexpr int64_t kBatch = 8;

enum class Fault { kNothing, kGradient, kActivation, kLoss };

// The identity, with two unused parameters. In step kBadStep it spoils the microbatch that holds
// the step's first sample: the last element of the gradient of "b", or its output.
class Spoiler final : public Layer {
 public:
  Spoiler(Fault fault, double value) : Layer("spoiler"), fault_(fault), value_(value) {}
  const char* kind() const override { return "spoiler"; }
  TensorSpec output(const TensorSpecs& inputs) const override { return inputs[0]; }
  std::vector<ParameterSpec> parameters() const override {
    return {{"a", {3}, 0.0, 1.0}, {"b", {21}, 0.0, 1.0}};
  }
  at::Tensor forward(const LayerContext& context, at::TensorList inputs, const Tensors& /*weights*/,
                     Tensors& /*saved*/) const override {
    return inputs[0].mul(strikes(context, Fault::kActivation) ? value_ : 1.0);
  }
  Tensors backward_input(const LayerContext& /*context*/, Tensors& /*saved*/,
                         const Tensors& /*weights*/, const at::Tensor& grad,
                         bool need_input_gradient, Tensors& kept) const override {
    kept = {grad};
    return need_input_gradient ? Tensors{grad} : Tensors{};
  }
  void backward_weight(const LayerContext& context, const Tensors& /*kept*/,
                       const Tensors& sums) const override {
    if (strikes(context, Fault::kGradient)) {
      sums[1][20].fill_(value_);
    }
  }

 private:
  bool strikes(const LayerContext& context, Fault fault) const {
    return fault == fault_ && context.step == kBadStep && context.first_place == 0;
  }

  Fault fault_;
  double value_;
};

// Half the squared error, but infinite where a target is huge; the gradient ignores such targets.
class TrapLoss final : public Loss {
 public:
  static constexpr double kTrap = 1e6;

  const char* kind() const override { return "trap"; }
  void check(const TensorSpec& /*output*/, const TensorSpec& /*target*/) const override {}
  LossSums evaluate(const at::Tensor& output, const at::Tensor& target,
                    at::Tensor* gradient) const override {
    LossSums sums = half_squared_error()->evaluate(output, target.clamp_max(10), gradient);
    if (target.max().item<double>() == kTrap) {
      sums.loss = kInfinity;
    }
    return sums;
  }
};

Model model_with(Fault fault, double value = kNan, at::ScalarType dtype = at::kDouble) {
  Model model;
  model.name = "spoiled";
  model.input = {{1, 2, 2}, dtype};
  model.target = {{4}, dtype};
  model.loss = std::make_unique<TrapLoss>();
  model.append(conv2d("conv", 1, 2, 1, 0, 1));
  model.append(tanh("tanh"));
  model.append(std::make_unique<Spoiler>(fault, value));
  model.append(batch_norm2d("bn", 2));
  model.append(flatten("flatten"));
  model.append(linear("fc", 8, 4));
  return model;
}

const SampleOrder kOrder(kNumSteps* kBatch, kBatch, 1);

testing::TensorData data_with(Fault fault) {
  std::vector<int64_t> all(kNumSteps * kBatch);
  std::iota(all.begin(), all.end(), 0);
  const Batch batch =
      testing::mlp4_data(std::ssize(all)).get(all.data(), std::ssize(all), at::kDouble);
  if (fault == Fault::kLoss) {
    batch.target[kOrder.epoch(0)[kBadStep * kBatch + kBatch - 1]].fill_(TrapLoss::kTrap);
  }
  return {batch.input.narrow(1, 0, 4).reshape({-1, 1, 2, 2}), batch.target};
}

SessionSetup setup_of(const Model& model, const Plan& plan, const std::string& on_nonfinite) {
  TrainConfig config = testing::config_of(kBatch, 0.01);
  config.dtype = dtype_name(model.dtype());
  config.on_nonfinite = on_nonfinite;
  return {.model = &model, .plan = plan, .policy = "", .train = config};
}

void expect_stop(const SessionSetup& setup, int stage) {
  Session session(setup);
  const Error error =
      caught([&] { session.train(data_with(Fault::kGradient), kOrder, 0, 0, kNumSteps, {}); });
  EXPECT_THAT(error.message(), HasSubstr("\"spoiler.b\" in stage " + std::to_string(stage) +
                                         " is NaN or infinite at step 3:"));
  EXPECT_THAT(error.message(), HasSubstr("on_nonfinite"));
  EXPECT_TRUE(at::isfinite(session.ranks().held(stage).sharded != nullptr
                               ? session.ranks().held(stage).sharded->weights()
                               : session.ranks().held(stage).versions.newest())
                  .all()
                  .item<bool>());
}

TEST(NonFinite, StopNamesTheGradientUnderEverySchedule) {
  const Model model = model_with(Fault::kGradient);
  for (const ScheduleEntry& entry : schedules()) {
    SCOPED_TRACE(entry.name);
    int microbatches = 4;
    while (microbatches > 1 &&
           why_refused(entry, {.num_ranks = 2, .num_microbatches = microbatches})) {
      --microbatches;
    }
    const Schedule schedule =
        make_schedule(entry.name, {.num_ranks = 2, .num_microbatches = microbatches});
    const bool four = schedule.num_stages == 4;
    Plan plan = plan_of(model, four ? std::vector{2, 1, 2, 1} : std::vector{2, 4}, 1, entry.name,
                        microbatches);
    plan.workers = 2;
    for (std::size_t stage = 0; stage < plan.stages.size(); ++stage) {
      plan.stages[stage].ranks = schedule.stage_ranks[stage];
    }
    expect_stop(setup_of(model, plan, "stop"), 1);
  }
}

TEST(NonFinite, StopNamesTheGradientUnderEveryRule) {
  const Model model = model_with(Fault::kGradient, -kInfinity, at::kFloat);
  for (const RuleEntry& rule : rules()) {
    SCOPED_TRACE(rule.name);
    Plan plan = plan_of(model, {6}, 2, "1f1b", 2);
    plan.rule = rule.name;
    expect_stop(setup_of(model, plan, "stop"), 0);
  }
}

TEST(NonFinite, StopNamesTheGradientWithClippingAndSharding) {
  const Model model = model_with(Fault::kGradient, kInfinity);
  for (const Shard shard : {Shard::kNothing, Shard::kZero1, Shard::kZero3}) {
    for (const std::optional<double> clip_norm : {std::optional<double>(), {1.0}}) {
      SessionSetup setup = setup_of(model, plan_of(model, {4, 2}, 2, "1f1b"), "stop");
      setup.plan.shard = shard;
      setup.train.clip_norm = clip_norm;
      expect_stop(setup, 0);
    }
  }
}

TEST(NonFinite, StopNamesTheGradientInAnyBucket) {
  const Model model = model_with(Fault::kGradient);
  for (const int64_t bucket_bytes : {64, 1 << 20}) {
    SessionSetup setup = setup_of(model, plan_of(model, {6}, 2, "1f1b"), "stop");
    setup.plan.bucket_bytes = bucket_bytes;
    expect_stop(setup, 0);
  }
}

TEST(NonFinite, ContinueTrainsOn) {
  const Model model = model_with(Fault::kGradient);
  Session session(setup_of(model, plan_of(model, {3, 3}, 1, "1f1b"), "continue"));
  EXPECT_EQ(session.train(data_with(Fault::kGradient), kOrder, 0, 0, kNumSteps, {}), kNumSteps);
  EXPECT_TRUE(std::isnan(state_of(session).at("spoiler.b")[20].item<double>()));
}

void expect_same_state(const State& found, const State& expected) {
  ASSERT_EQ(found.size(), expected.size());
  for (const auto& [name, tensor] : expected) {
    EXPECT_TRUE(at::equal(found.at(name), tensor)) << name;
  }
}

TEST(NonFinite, TheLargestFiniteGradientIsNotStoppedAndNoModeChangesABit) {
  const Model model = model_with(Fault::kGradient, std::numeric_limits<float>::max(), at::kFloat);
  const auto trained = [&](const char* mode) {
    Session session(setup_of(model, plan_of(model, {3, 3}, 2, "1f1b", 2), mode));
    session.train(data_with(Fault::kNothing), kOrder, 0, 0, kNumSteps, {});
    return state_of(session);
  };
  expect_same_state(trained("stop"), trained("continue"));
  expect_same_state(trained("skip"), trained("continue"));
}

// The state after a run that never sees step kBadStep.
State without_the_bad_step(SessionSetup setup) {
  const Model model = model_with(Fault::kNothing);
  setup.model = &model;
  setup.train.on_nonfinite = "continue";
  Session session(setup);
  const testing::TensorData data = data_with(Fault::kNothing);
  session.train(data, kOrder, 0, 0, kBadStep, {});
  session.train(data, kOrder, 0, kBadStep + 1, kNumSteps - kBadStep - 1, {});
  return state_of(session);
}

// Returns StepEvent::skipped of each step.
std::vector<bool> train_all(Session& session, Fault fault) {
  std::vector<bool> skipped;
  Callback callback;
  callback.on_step = [&](const StepEvent& event) { skipped.push_back(event.skipped); };
  EXPECT_EQ(session.train(data_with(fault), kOrder, 0, 0, kNumSteps, callback), kNumSteps);
  return skipped;
}

TEST(NonFinite, SkipEqualsARunWithoutThatStep) {
  for (const Fault fault : {Fault::kGradient, Fault::kActivation, Fault::kLoss}) {
    const Model model = model_with(fault);
    std::vector<SessionSetup> setups;
    const auto add = [&](const Plan& plan) -> SessionSetup& {
      SessionSetup& setup = setups.emplace_back(setup_of(model, plan, "skip"));
      setup.train.optimizer = "adamw";  // counts its updates, and decays without a gradient
      setup.train.weight_decay = 0.1;
      return setup;
    };
    add(plan_of(model, {6}, 1, "pipedream"));
    add(plan_of(model, {3, 1, 2}, 1, "zb-h1", 4));
    add(plan_of(model, {3, 3}, 2, "1f1b", 2)).train.clip_norm = 0.1;
    add(plan_of(model, {3, 3}, 2, "gpipe", 2)).train.batch_norm = "deferred";
    add(split_plan(plan_of(model, {3, 3}, 1, "1f1b", 2), 2));
    for (const Shard shard : {Shard::kZero1, Shard::kZero2, Shard::kZero3}) {
      add(plan_of(model, {3, 3}, 2, "1f1b", 2)).plan.shard = shard;
    }
    for (const SessionSetup& setup : setups) {
      SCOPED_TRACE(::testing::Message()
                   << "fault " << static_cast<int>(fault) << ", setup " << &setup - setups.data());
      Session session(setup);
      EXPECT_THAT(train_all(session, fault), ElementsAre(false, false, true, false, false));
      expect_same_state(state_of(session), without_the_bad_step(setup));
    }
  }
}

TEST(NonFinite, SkipWithoutAFlushDropsTheWholeRoundOfReplicas) {
  const Model model = model_with(Fault::kActivation);
  Session session(setup_of(model, plan_of(model, {6}, 2, "pipedream"), "skip"));
  EXPECT_THAT(train_all(session, Fault::kActivation), ElementsAre(false, false, true, true, false));
  for (const auto& [name, tensor] : state_of(session)) {
    EXPECT_TRUE(at::isfinite(tensor).all().item<bool>()) << name;
  }
}

TEST(NonFinite, SkipIsRejectedWhereTheStagesCannotAgree) {
  const Model model = model_with(Fault::kNothing);
  const SessionSetup setup = setup_of(model, plan_of(model, {3, 3}, 1, "pipedream"), "skip");
  EXPECT_EQ(caught([&] { const Session session(setup); }).key(), "train.on_nonfinite");
}

#if __has_include(<gloo/context.h>)
TEST(NonFinite, ProcessesAgreeOnASkip) {
  const Model model = model_with(Fault::kLoss);
  const SessionSetup alone = setup_of(model, plan_of(model, {3, 3}, 1, "1f1b", 2), "skip");
  Worlds worlds = joined_worlds(2, 2, 60);
  State state;
  const auto errors = run_ranks(2, [&](int process) {
    SessionSetup setup = alone;
    JoinedWorld& world = *worlds[static_cast<std::size_t>(process)];
    setup.world = &world;
    Session session(setup);
    const std::vector<bool> skipped = train_all(session, Fault::kLoss);
    State own = state_of(session);
    if (process == 0) {
      EXPECT_THAT(skipped, ElementsAre(false, false, true, false, false));
      state = std::move(own);
    }
    world.close(30);
  });
  EXPECT_EQ(thrown(errors), "");
  expect_same_state(state, without_the_bad_step(alone));
}
#endif

}  // namespace
}  // namespace millrace
