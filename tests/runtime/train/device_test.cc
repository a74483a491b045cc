// Training on a device gives the host's results, and keeps its tensors there. The host cannot touch
// the test device's memory, so code that forgets a copy crashes.
#include "millrace/model/device.h"

#include <ATen/Context.h>
#include <gmock/gmock.h>
#include <gtest/gtest.h>
#include <torch/nn/modules/linear.h>

#include <algorithm>
#include <cmath>
#include <filesystem>
#include <limits>
#include <map>
#include <set>
#include <string>
#include <utility>
#include <vector>

#include "millrace/model/float32_mode.h"
#include "millrace/model/opaque.h"
#include "millrace/runtime/profiler/profile_model.h"
#include "millrace/runtime/train/prepare.h"
#include "millrace/runtime/train/session.h"
#include "millrace/runtime/train/state/checkpoint_model.h"
#include "millrace/runtime/train/state/checkpointing.h"
#include "tests/base/caught.h"
#include "tests/runtime/train/train_testing.h"
#include "tests/support/files_and_output.h"
#include "tests/support/test_device.h"
#include "tests/support/torch/tiny.h"
#include "tests/tools/verify/small_runs.h"

namespace millrace {
namespace {

using ::testing::HasSubstr;
using testing::plan_of;

struct Trained {
  std::map<std::string, at::Tensor> state;
  double evaluated = 0;
  testing::DeviceTraffic traffic;
};

struct DeviceRun {
  const Model& model;
  const Dataset& data;
  Plan plan;
  TrainConfig train;
  std::string policy{};
};

constexpr int64_t kSteps = 6;
constexpr int64_t kScalarBytes = 8;
constexpr int64_t kDropoutKeyBytes = 16;  // per sample

int64_t num_parameter_tensors(const Model& model) {
  return std::ssize(Stage(model, 0, static_cast<int>(model.layers.size())).slots());
}

// Without an index, so that ranks alternate between the two devices.
std::string both_devices() { return at::Device(testing::test_device().type()).str(); }

Trained train_on(const std::string& device, DeviceRun run) {
  run.train.device = device;
  const SampleOrder order(run.data.size(), run.train.batch, 1);
  Session session(
      {.model = &run.model, .plan = run.plan, .policy = run.policy, .train = run.train});
  testing::take_device_traffic();
  Trained trained;
  EXPECT_EQ(session.train(run.data, order, 0, 0, kSteps, {}), kSteps);
  trained.traffic = testing::take_device_traffic();
  trained.evaluated = session.evaluator().evaluate(run.data, run.train.batch).loss;
  trained.state = testing::state_of(session);
  return trained;
}

// Returns the traffic of the training steps.
testing::DeviceTraffic expect_equal(const DeviceRun& run, double tolerance,
                                    const std::string& what) {
  SCOPED_TRACE(what);
  const Trained host = train_on("cpu", run);
  const Trained there = train_on(both_devices(), run);
  EXPECT_EQ(host.traffic.to_device, 0);
  EXPECT_GT(there.traffic.to_device, 0);
  EXPECT_NEAR(there.evaluated, host.evaluated, tolerance * std::abs(host.evaluated));
  EXPECT_EQ(there.state.size(), host.state.size());
  for (const auto& [name, tensor] : host.state) {
    EXPECT_LE(testing::max_difference(there.state.at(name), tensor), tolerance) << name;
  }
  return there.traffic;
}

TEST(ComputeDevice, EveryLayoutTrainsAsOnTheHost) {
  const Model model = testing::mlp4();
  const testing::TensorData data = testing::mlp4_data(61);  // a short last step
  const std::vector<int> stages = {2, 2, 3};
  TrainConfig config = testing::config_of(12, 0.05);
  config.momentum = 0.9;
  const auto check = [&](const Plan& plan, const std::string& what,
                         const std::string& policy = "") {
    expect_equal({model, data, plan, config, policy}, 1e-12, what);
  };
  check(plan_of(model, {7}, 1, "gpipe", 3), "one rank");
  check(plan_of(model, {7}, 2, "1f1b", 2), "replicas, reduced layer by layer");
  check(plan_of(model, stages, 2, "1f1b", 2), "a pipeline of replicas");
  check(plan_of(model, stages, 1, "pipedream"), "stashed versions");
  check(plan_of(model, stages, 1, "pipedream", 1), "the newest weights", "latest");
  check(plan_of(model, stages, 1, "2bp-1f1b-1", 3), "a backward in two halves");
  for (const Recompute recompute : {Recompute::kStage, Recompute::kLayer}) {
    Plan plan = plan_of(model, stages, 1, "gpipe", 2);
    plan.recompute = recompute;
    check(plan, "recomputed");
  }
  for (const Shard shard : {Shard::kZero1, Shard::kZero2, Shard::kZero3}) {
    Plan plan = plan_of(model, {7}, 2, "breadth-first", 2);
    plan.shard = shard;
    check(plan, "sharded");
  }
  Plan split = plan_of(model, {7}, 2, "1f1b");
  split.split_parts = 2;
  check(split, "split layers");
  check(plan_of(model, stages, 1, "i-timeprest", 2), "blended versions", "blend");
  for (const char* rule : {"local-sgd", "pipe-sgd", "decentralized", "gradient-flow"}) {
    Plan plan = plan_of(model, {7}, 2, "1f1b");
    plan.rule = rule;
    check(plan, rule);
  }
  config.clip_norm = 0.5;
  check(plan_of(model, stages, 1, "1f1b", 2), "clipped");
}

TEST(ComputeDevice, CudnnIsDeterministicOnlyWhileRanksWork) {
  const Model model = testing::mlp4();
  const testing::TensorData data = testing::mlp4_data(12);
  TrainConfig config = testing::config_of(12, 0.05);
  config.device = both_devices();
  for (const auto& [parts, benchmarks] : {std::pair(1, true), {2, true}, {1, false}}) {
    at::globalContext().setBenchmarkCuDNN(benchmarks);
    const bool is_repeatable = parts > 1 || !benchmarks;
    Plan plan = plan_of(model, {7}, 2, "1f1b");
    plan.split_parts = parts;
    SessionSetup setup{.model = &model, .plan = plan, .policy = "", .train = config};
    setup.before_action = [is_repeatable](int /*rank*/, const Action& /*action*/) {
      EXPECT_EQ(at::globalContext().deterministicCuDNN(), is_repeatable);
      EXPECT_NE(at::globalContext().benchmarkCuDNN(), is_repeatable);
    };
    Session session(setup);
    EXPECT_EQ(session.train(data, SampleOrder(data.size(), config.batch, 1), 0, 0, 1, {}), 1);
    EXPECT_FALSE(at::globalContext().deterministicCuDNN());
    EXPECT_EQ(at::globalContext().benchmarkCuDNN(), benchmarks);
  }
}

// Up go the inputs and targets. Down come each microbatch's loss and, from each rank, one
// scalar per parameter for the non-finite check, or one for the gradient norm.
TEST(ComputeDevice, AStepMovesOnlyTheBatchAndTheLoss) {
  const Model model = testing::mlp4();
  const testing::TensorData data = testing::mlp4_data(72);
  TrainConfig config = testing::config_of(12, 0.05);
  config.optimizer = "adamw";
  constexpr int64_t kMicrobatches = 4;  // over all replicas
  const auto check = [&](const Plan& plan, int64_t scalars, const std::string& what) {
    const testing::DeviceTraffic traffic =
        train_on(both_devices(), {model, data, plan, config}).traffic;
    EXPECT_EQ(traffic.to_device, kSteps * 12 * (8 + 4) * kScalarBytes) << what;
    EXPECT_EQ(traffic.to_host, kSteps * (kMicrobatches + scalars) * kScalarBytes) << what;
  };
  const Plan hybrid = plan_of(model, {2, 2, 3}, 2, "1f1b", 2);
  Plan sharded = plan_of(model, {7}, 2, "1f1b", 2);
  sharded.shard = Shard::kZero3;
  Plan bucketed = plan_of(model, {7}, 2, "1f1b", 2);
  bucketed.bucket_bytes = 1024;
  check(plan_of(model, {7}, 1, "gpipe", 4), 8, "one rank");
  check(hybrid, 16, "a pipeline of replicas");
  check(sharded, 9, "zero-3");  // one weight lies in both shards
  check(bucketed, 16, "buckets");
  config.on_nonfinite = "continue";
  check(hybrid, 0, "no check");
  check(sharded, 0, "zero-3 without a check");
  config.on_nonfinite = "skip";
  config.clip_norm = 0.5;
  check(hybrid, 3, "the norm, from replica 0 of each stage");
  check(sharded, 2, "the norm, from each shard");
}

TEST(ComputeDevice, RanksOnOneDeviceHaveAStreamEach) {
  const Model model = testing::mlp4();
  const testing::TensorData data = testing::mlp4_data(72);
  testing::take_used_streams();
  train_on(testing::test_device(1).str(),
           {model, data, plan_of(model, {2, 2, 3}, 1, "1f1b", 2), testing::config_of(12, 0.05)});
  const testing::DeviceStreams streams = testing::take_used_streams();
  EXPECT_EQ(streams.size(), 3U);
  for (const auto& [device, stream] : streams) {
    EXPECT_EQ(device, 1);
    EXPECT_NE(stream, 0);
  }
}

TEST(ComputeDevice, ANonfiniteGradientIsNamedOrSkippedAsOnTheHost) {
  const Model model = testing::mlp4();
  const at::Tensor targets = at::zeros({72, 4}, at::kDouble);
  targets.select(0, 30).fill_(std::numeric_limits<double>::infinity());
  const testing::TensorData data(at::zeros({72, 8}, at::kDouble), targets);
  DeviceRun run{model, data, plan_of(model, {7}, 1, "gpipe", 2), testing::config_of(12, 0.05)};
  const Error error = caught([&] { train_on(both_devices(), run); });
  EXPECT_EQ(error.code(), ErrorCode::kDiverged);
  EXPECT_EQ(error.message(), caught([&] { train_on("cpu", run); }).message());

  run.train.on_nonfinite = "skip";
  const Trained there = train_on(both_devices(), run);
  for (const auto& [name, tensor] : train_on("cpu", run).state) {
    EXPECT_LE(testing::max_difference(there.state.at(name), tensor), 1e-12) << name;
  }
}

// Passes its input on, and adds up its first elements through pointers.
class PointerSum final : public Layer {
 public:
  using Layer::Layer;
  const char* kind() const override { return "pointer_sum"; }
  TensorSpec output(const TensorSpecs& inputs) const override { return inputs[0]; }
  std::vector<ParameterSpec> parameters() const override { return {}; }
  std::vector<BufferSpec> buffers() const override { return {{"sum", {1}}}; }
  std::vector<BufferSpec> accumulators() const override { return {{"sum", {1}}}; }
  void commit(at::TensorList added, at::TensorList kept) const override {
    *kept[0].data_ptr<double>() += *added[0].data_ptr<double>();
    *added[0].data_ptr<double>() = 0;
  }
  at::Tensor forward(const LayerContext& context, at::TensorList inputs, const Tensors& /*weights*/,
                     Tensors& /*saved*/) const override {
    if (context.training) {
      const at::TensorList sums =
          context.accumulators.empty() ? context.buffers : context.accumulators;
      *sums[0].data_ptr<double>() += *inputs[0].data_ptr<double>();
    }
    return inputs[0];
  }
  Tensors backward_input(const LayerContext& /*context*/, Tensors& /*saved*/,
                         const Tensors& /*weights*/, const at::Tensor& grad,
                         bool need_input_gradient, Tensors& /*kept*/) const override {
    return need_input_gradient ? Tensors{grad} : Tensors{};
  }
  void backward_weight(const LayerContext& /*context*/, const Tensors& /*kept*/,
                       const Tensors& /*sums*/) const override {}
};

TEST(ComputeDevice, AUsersLayersAndLossRunOnTheHost) {
  Model model;
  model.name = "own";
  model.input = {{8}, at::kDouble};
  model.target = {{4}, at::kDouble};
  model.append(std::make_unique<testing::Scale>("scale"));
  model.append(linear("fc", 8, 6));
  model.append(std::make_unique<PointerSum>("pointer"));
  model.append(opaque("wrapped", torch::nn::Linear(6, 4)));
  model.append(tanh("tanh"));
  model.loss = std::make_unique<testing::SumLoss>();
  const testing::TensorData data = testing::mlp4_data(72);
  for (const char* updates : {"per_microbatch", "deferred"}) {
    TrainConfig config = testing::config_of(12, 0.05);
    config.batch_norm = updates;
    Plan plan = plan_of(model, {3, 2}, 1, "1f1b", 2);
    expect_equal({model, data, plan, config}, 1e-12, updates);
    plan.recompute = Recompute::kLayer;
    expect_equal({model, data, plan, config}, 1e-12, "recomputed");
  }
}

TEST(ComputeDevice, ImageLayersAgree) {
  const ExactFloat32 exact;  // for the CPU's dropout masks
  Model model;
  model.name = "images";
  model.input = {{2, 8, 8}, at::kDouble};
  model.target = {{3}, at::kDouble};
  model.loss = half_squared_error();
  model.append(conv2d("conv1", 2, 4, 3, 1, 1, /*bias=*/false));
  model.append(batch_norm2d("bn1", 4));
  const int relu1 = model.append(relu("relu1"));
  const int pool = model.append(max_pool2d("pool", 2));
  model.append(conv2d("conv2", 4, 4, 3, 1, 1));
  const int bn2 = model.append(batch_norm2d("bn2", 4));
  model.append(add("add"), {pool, bn2});
  model.append(dropout("drop", 0.25));
  model.append(global_average_pool("mean"));
  model.append(linear("fc", 4, 3));
  ASSERT_EQ(relu1, 2);
  const RandomKey key = RandomKey(3).with("images");
  at::Tensor x = at::zeros({50, 2, 8, 8}, at::kDouble);
  at::Tensor y = at::zeros({50, 3}, at::kDouble);
  for (int64_t i = 0; i < x.numel(); ++i) {
    x.data_ptr<double>()[i] = key.normal(static_cast<uint64_t>(i));
  }
  for (int64_t i = 0; i < y.numel(); ++i) {
    y.data_ptr<double>()[i] = key.with("y").normal(static_cast<uint64_t>(i));
  }
  const testing::TensorData data(x, y);
  for (const char* batch_norm : {"per_microbatch", "deferred"}) {
    TrainConfig config = testing::config_of(8, 0.05);
    config.batch_norm = batch_norm;
    const testing::DeviceTraffic traffic =
        expect_equal({model, data, plan_of(model, {10}, 1, "gpipe", 2), config}, 1e-10, batch_norm);
    EXPECT_EQ(traffic.to_device, kSteps * 8 * ((2 * 8 * 8 + 3) * kScalarBytes + kDropoutKeyBytes));
    EXPECT_EQ(traffic.to_host, kSteps * (2 + num_parameter_tensors(model)) * kScalarBytes);
    for (const int microbatches : {1, 2}) {  // with one, the replicas share their statistics
      expect_equal({model, data, plan_of(model, {5, 5}, 2, "1f1b", microbatches), config}, 1e-10,
                   batch_norm);
    }
  }
}

// Both models have dropout.
TEST(ComputeDevice, TokenLayersAgree) {
  const ExactFloat32 exact;
  std::string text;
  for (int i = 0; i < 60; ++i) {
    text += "the quick brown fox " + std::to_string(i * i);
  }
  const TemporaryFolder folder;
  const std::string path = folder.write("text.txt", text);
  for (const char* name : {"gpt", "lstm-lm"}) {
    RunConfig config;
    config.model.name = name;
    config.model.options.set("layers", Value::of(2));
    config.model.options.set("width", Value::of(12));
    config.data.name = "text";
    config.data.options.set("path", Value::of(path));
    config.data.options.set("length", Value::of(10));
    config.train = testing::config_of(12, 0.05);
    if (config.model.name == "gpt") {
      config.model.options.set("tied", Value::of(true));
    }
    const Workload workload = load_workload(config);
    const auto layers = static_cast<int>(workload.model.layers.size());
    const testing::DeviceTraffic traffic =
        expect_equal({workload.model, *workload.data.train,
                      plan_of(workload.model, {layers}, 1, "gpipe", 2), config.train},
                     1e-10, name);
    const int64_t dropouts = std::ranges::count_if(
        workload.model.layers,
        [](const LayerPtr& layer) { return std::string(layer->kind()) == "dropout"; });
    EXPECT_EQ(traffic.to_device,
              kSteps * 12 * (10 * 2 * kScalarBytes + dropouts * kDropoutKeyBytes))
        << name;
    EXPECT_EQ(traffic.to_host, kSteps * (2 + num_parameter_tensors(workload.model)) * kScalarBytes)
        << name;
  }
}

TEST(ComputeDevice, ACheckpointIsEvaluatedThereGroupByGroup) {
  const Model model = testing::mlp4();
  const testing::TensorData data = testing::mlp4_data(24);
  const Plan plan = plan_of(model, {7}, 1, "gpipe", 2);
  TrainConfig config = testing::config_of(12, 0.05);
  config.device = both_devices();
  Session session({.model = &model, .plan = plan, .policy = "", .train = config});
  session.train(data, SampleOrder(data.size(), config.batch, 1), 0, 0, 2, {});
  for (const StatePiece& piece : take_state(session)) {
    EXPECT_TRUE(piece.values().is_cpu()) << piece.whole.name;
  }
  const TemporaryFolder folder;
  CheckpointManifest manifest;
  manifest.model = model.name;
  manifest.batch = config.batch;
  manifest.optimizer = config.optimizer;
  CheckpointReader reader(save_session(session, model, config, folder.path("saved"), manifest));
  CheckpointModel saved(model, reader, plan, testing::test_device(1), /*weight_budget=*/2000);
  EXPECT_NEAR(saved.evaluate(data, config.batch).loss,
              session.evaluator().evaluate(data, config.batch).loss, 1e-10);
}

TEST(ComputeDevice, ARunNamesItsDevicesAndCachesProfilesByTheirName) {
  RunConfig config = small_run("mlp", "1f1b", {1, 1, 1});
  config.train.device = both_devices();
  const TemporaryFolder cache;
  const ResolvedRun run = prepare(config, {.cache_dir = cache.path(), .profile_s = 0.01});
  const std::string first = testing::test_device(0).str();
  const std::string second = testing::test_device(1).str();
  EXPECT_THAT(describe(run),
              ::testing::AllOf(HasSubstr("modulo the 2 visible"), HasSubstr("rank 0 on " + first),
                               HasSubstr("rank 1 on " + second), HasSubstr("rank 2 on " + first)));
  std::set<std::string> files;
  for (const auto& entry : std::filesystem::directory_iterator(cache.path())) {
    files.insert(entry.path().filename().string());
  }
  // The test device's name is libtorch's, and a file name has '-' for ':'.
  EXPECT_THAT(files, ::testing::Contains(HasSubstr(both_devices() + "-0")));
}

TEST(ComputeDevice, VerifyComparesItWithTheHost) {
  RunConfig config = small_run("mlp", "1f1b", {2, 2});
  config.train.device = both_devices();
  const VerifyResult result = verify(config, {.profile_s = 0.01}, {.steps = 2});
  EXPECT_TRUE(result.equal) << explain(result);
  EXPECT_GT(result.compared, 0);
}

TEST(ComputeDevice, IsProfiledThere) {
  const Model model = testing::mlp4();
  const testing::TensorData data = testing::mlp4_data(32);
  ProfileRequest request;
  request.model = &model;
  request.dataset = &data;
  request.samples = 8;
  request.seconds = 0;
  request.peak = false;
  request.train.device = testing::test_device().str();
  testing::take_device_traffic();
  const Profile profile = profile_model(request);
  ASSERT_EQ(profile.layers.size(), 7U);
  EXPECT_GT(profile.layers[0].forward_s, 0);
  EXPECT_GT(profile.layers[0].update_s, 0);
  // Only the loss comes back: once from the survey and from each of at most 402 passes.
  const testing::DeviceTraffic traffic = testing::take_device_traffic();
  EXPECT_GT(traffic.to_device, 0);
  EXPECT_LE(traffic.to_host, 403 * kScalarBytes);
}

TEST(ComputeDevice, OneThatIsNotThereIsRefused) {
  EXPECT_EQ(compute_device("cpu", 3), at::Device(at::kCPU));
  EXPECT_THAT(compute_devices(), ::testing::Contains("cpu"));
  const auto refusal = [](const std::string& name) {
    try {
      compute_device(name, 0);
    } catch (const Error& error) {
      EXPECT_EQ(error.code(), ErrorCode::kUnsupported);
      return std::string(error.what());
    }
    return std::string("none");
  };
  EXPECT_THAT(refusal(both_devices() + ":3"), HasSubstr("visible devices is 2"));
  if (compute_devices().size() == 1) {
    EXPECT_THAT(refusal("cuda"), HasSubstr("use `cpu`"));
  }
}

}  // namespace
}  // namespace millrace
