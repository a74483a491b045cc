// [train] precision inside a session, against float32 runs.
#include <ATen/ops/arange.h>
#include <gmock/gmock.h>

#include <cmath>
#include <vector>

#include "millrace/cli/torch/self_test_models.h"
#include "millrace/planning/schedule/split.h"
#include "tests/runtime/train/train_testing.h"
#include "tests/support/torch/tiny.h"

namespace millrace {
namespace {

using ::testing::ElementsAre;
using testing::plan_of;
using testing::state_of;

struct PrecisionRun {
  std::vector<StepEvent> steps;
  std::map<std::string, at::Tensor> state;
  int64_t stash_bytes = 0;     // of rank 0
  int64_t boundary_bytes = 0;  // that rank 0 sent
};

TrainConfig config_in(Precision precision, int64_t batch, double lr) {
  TrainConfig config;
  config.precision = precision;
  config.batch = batch;
  config.lr = lr;
  return config;
}

PrecisionRun run_steps(const Model& model, const Dataset& data, const Plan& plan,
                       const TrainConfig& config, int64_t steps) {
  Session session(
      {.model = &model, .plan = plan, .policy = "", .train = config, .measures_stash = true});
  PrecisionRun run;
  const SampleOrder order(data.size(), config.batch, 1);
  const Callback record{.on_step = [&run](const StepEvent& event) { run.steps.push_back(event); }};
  for (int64_t epoch = 0; std::ssize(run.steps) < steps; ++epoch) {
    session.train(data, order, epoch, 0,
                  std::min(order.steps_per_epoch(), steps - std::ssize(run.steps)), record);
  }
  run.state = state_of(session);
  run.stash_bytes = session.ranks().worker(0).peak_stash_bytes();
  const Trace trace = session.tracer().trace();
  for (const TraceEvent& event : trace.ranks.front().events) {
    run.boundary_bytes += event.action.kind == ActionKind::kSendForward ? event.bytes : 0;
  }
  return run;
}

// Two stages that hold about half of the layers each.
Plan halves(const Model& model, int replicas, const std::string& schedule = "1f1b") {
  const int first = static_cast<int>(model.layers.size()) / 2;
  return plan_of(model, {first, static_cast<int>(model.layers.size()) - first}, replicas, schedule,
                 2);
}

// Relative to the norm of the expected update.
double update_difference(const PrecisionRun& found, const PrecisionRun& expected,
                         const PrecisionRun& initial) {
  double error = 0;
  double update = 0;
  for (const auto& [name, tensor] : expected.state) {
    EXPECT_EQ(found.state.at(name).scalar_type(), tensor.scalar_type()) << name;
    error += found.state.at(name).sub(tensor).square().sum().item<double>();
    update += initial.state.at(name).sub(tensor).square().sum().item<double>();
  }
  return std::sqrt(error / update);
}

// The formats keep 8 and 11 bits. The bounds are 16 of their rounding errors.
TEST(MixedPrecision, UpdatesFollowFloat32OnEveryLayout) {
  for (const auto make : {&internal::dense_test_model, &internal::dropout_test_model,
                          &internal::token_test_model, &internal::image_test_model}) {
    const Model model = make(at::kFloat);
    const internal::SelfTestData data(model, 24);
    Plan sharded = halves(model, 2);
    sharded.shard = Shard::kZero3;
    Plan recomputed = halves(model, 1, "zb-h1");
    recomputed.recompute = Recompute::kStage;
    for (const Plan& plan :
         {halves(model, 2), sharded, recomputed, split_plan(halves(model, 1), 2)}) {
      SCOPED_TRACE(model.name + ": " + describe(plan));
      const auto run = [&](Precision precision, int64_t steps) {
        TrainConfig config = config_in(precision, 12, 0.02);
        config.loss_scale = 256;
        config.clip_norm = 1;
        return run_steps(model, data, plan, config, steps);
      };
      const PrecisionRun initial = run(Precision::kFull, 0);
      const PrecisionRun full = run(Precision::kFull, 2);
      const double bf16 = update_difference(run(Precision::kBf16, 2), full, initial);
      const double fp16 = update_difference(run(Precision::kFp16, 2), full, initial);
      EXPECT_LT(bf16, 0x1p-4);
      EXPECT_LT(fp16, 0x1p-7);
      EXPECT_GT(bf16, fp16);
      EXPECT_GT(fp16, 1e-6);
    }
  }
}

Model builtin(const char* name, const char* options, const TensorSpec& input, int64_t classes) {
  const Document document = parse_json(options, "options");
  Reader reader(document);
  ModelRequest request{.options = reader, .input = input, .num_classes = classes};
  return find_model(name).make(request);
}

TEST(MixedPrecision, Bf16HalvesStashesAndBoundaryTensors) {
  const Model model =
      builtin("gpt", R"({"layers": 2, "width": 32, "heads": 2})", {{16}, at::kLong}, 9);
  const internal::SelfTestData data(model, 8);
  const PrecisionRun full =
      run_steps(model, data, halves(model, 1), config_in(Precision::kFull, 8, 0.1), 1);
  const PrecisionRun low =
      run_steps(model, data, halves(model, 1), config_in(Precision::kBf16, 8, 0.1), 1);
  EXPECT_GT(low.boundary_bytes, 0);
  EXPECT_EQ(2 * low.boundary_bytes, full.boundary_bytes);
  EXPECT_NEAR(static_cast<double>(low.stash_bytes) / static_cast<double>(full.stash_bytes), 0.5,
              0.03);
}

// Least squares with one weight per layer, so that a sample's target decides its gradient's size.
Model two_products() {
  Model model;
  model.name = "products";
  model.input = model.target = {{1}, at::kFloat};
  model.append(linear("a", 1, 1, false));
  model.append(linear("b", 1, 1, false));
  model.loss = half_squared_error();
  return model;
}

TEST(LossScaling, AnOverflowOnOneRankSkipsTheStepOnAll) {
  const Model model = two_products();
  const at::Tensor inputs = at::arange(20, at::kFloat).div(20).view({20, 1});
  const at::Tensor targets = inputs.clone();
  targets[SampleOrder(20, 4, 1).epoch(0)[4 + 3]] = 1e4;  // step 2, the second replica
  const testing::TensorData data(inputs, targets);
  TrainConfig config = config_in(Precision::kFp16, 4, 0.1);
  config.loss_scale = 1024;
  config.loss_scale_steps = 2;
  config.momentum = 0.9;
  for (const Shard shard : {Shard::kNothing, Shard::kZero2}) {
    Plan plan = plan_of(model, {1, 1}, 2, "1f1b");
    plan.shard = shard;
    const PrecisionRun before = run_steps(model, data, plan, config, 1);
    for (const auto& [name, tensor] : run_steps(model, data, plan, config, 2).state) {
      EXPECT_TRUE(tensor.equal(before.state.at(name))) << name;
    }
    std::vector<double> scales;
    std::vector<bool> skipped;
    for (const StepEvent& step : run_steps(model, data, plan, config, 5).steps) {
      scales.push_back(step.loss_scale.value());
      skipped.push_back(step.skipped);
    }
    EXPECT_THAT(scales, ElementsAre(1024, 1024, 512, 512, 1024));
    EXPECT_THAT(skipped, ElementsAre(false, true, false, false, false));
  }
}

// The gradient of the mean loss is at most 2^-26, which float16 rounds to zero.
TEST(LossScaling, KeepsSmallGradients) {
  Model model = two_products();
  model.layers[0] = linear("a", 1, 1);
  model.layers[1] = flatten("b");
  const at::Tensor inputs = at::zeros({4, 1});
  const Plan plan = plan_of(model, {2}, 1, "1f1b");
  TrainConfig config = config_in(Precision::kFp16, 4, 1e6);
  const testing::TensorData unused(inputs, inputs);
  const at::Tensor bias = run_steps(model, unused, plan, config, 0).state.at("a.bias");
  // The error is one unit in the last place of float32.
  const at::Tensor output = bias.to(at::kHalf).to(at::kFloat);
  const at::Tensor target = output.nextafter(output.add(1));
  const testing::TensorData data(inputs, target.expand({4, 1}).contiguous());
  const auto change = [&](double scale) {
    config.loss_scale = scale;
    return run_steps(model, data, plan, config, 1).state.at("a.bias").sub(bias).item<double>();
  };
  const double expected = 1e6 * target.sub(output).item<double>();
  EXPECT_EQ(change(1), 0);
  EXPECT_NEAR(change(0x1p20), expected, 1e-3 * expected);
}

}  // namespace
}  // namespace millrace
