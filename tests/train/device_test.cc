// Layers that compute on a device: the same training as on the host. The device is one whose memory
// the host cannot touch (test_device.h), so that whatever forgets a copy crashes.
#include "millrace/model/device.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>
#include <unistd.h>

#include <filesystem>
#include <map>
#include <string>
#include <vector>

#include "millrace/base/file.h"
#include "millrace/profiler/profile_model.h"
#include "millrace/train/prepare.h"
#include "millrace/train/session.h"
#include "tests/support/test_device.h"
#include "tests/support/torch/tiny.h"
#include "tests/train/train_testing.h"

namespace millrace {
namespace {

using testing::plan_of;

struct Trained {
  std::map<std::string, at::Tensor> state;
  double evaluated = 0;
  testing::DeviceTraffic traffic;
};

struct Run {
  const Model& model;
  const Dataset& data;
  Plan plan;
  TrainConfig train;
  std::string policy{};
};

constexpr int64_t kSteps = 6;

Trained train_on(const at::Device& device, Run run) {
  run.train.device = device.str();
  const SampleOrder order(run.data.size(), run.train.batch, 1);
  Session session(
      {.model = &run.model, .plan = run.plan, .policy = run.policy, .train = run.train});
  testing::take_device_traffic();
  Trained trained;
  EXPECT_EQ(session.train(run.data, order, 0, 0, kSteps, {}), kSteps);
  trained.traffic = testing::take_device_traffic();
  trained.evaluated = session.evaluate(run.data, run.train.batch).loss;
  trained.state = testing::state_of(session);
  return trained;
}

void expect_equal(const Run& run, double tolerance, const std::string& what) {
  SCOPED_TRACE(what);
  const Trained host = train_on(at::kCPU, run);
  const Trained there = train_on(testing::test_device(), run);
  EXPECT_EQ(host.traffic.to_device, 0);
  EXPECT_GT(there.traffic.to_device, 0);
  EXPECT_NEAR(there.evaluated, host.evaluated, tolerance * host.evaluated);
  ASSERT_EQ(there.state.size(), host.state.size());
  for (const auto& [name, tensor] : host.state) {
    EXPECT_LE(testing::max_difference(there.state.at(name), tensor), tolerance) << name;
  }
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
  config.clip_norm = 0.5;
  check(plan_of(model, stages, 1, "1f1b", 2), "clipped");
}

// The weights go there once a step and their gradients come back once, however many microbatches.
TEST(ComputeDevice, OnlyWhatIsNeededTravels) {
  const Model model = testing::mlp4();
  const testing::TensorData data = testing::mlp4_data(72);
  const Trained trained =
      train_on(testing::test_device(),
               {model, data, plan_of(model, {7}, 1, "gpipe", 4), testing::config_of(12, 0.05)});
  const int64_t weights = Stage(model, 0, 7).flat_elements();
  const int64_t inputs = 12 * 8;
  const int64_t outputs = 12 * 4;  // to the loss, and its gradient back
  EXPECT_EQ(trained.traffic.to_device, kSteps * 8 * (weights + inputs + outputs));
  EXPECT_EQ(trained.traffic.to_host, kSteps * 8 * (weights + outputs));
}

TEST(ComputeDevice, ImageLayersAgree) {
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
    expect_equal({model, data, plan_of(model, {10}, 1, "gpipe", 2), config}, 1e-10, batch_norm);
    expect_equal({model, data, plan_of(model, {5, 5}, 2, "1f1b", 2), config}, 1e-10, batch_norm);
  }
}

// The LSTM computes on the host, between layers that do not.
TEST(ComputeDevice, TokenLayersAgree) {
  const std::string path = (std::filesystem::temp_directory_path() /
                            ("millrace-device-" + std::to_string(::getpid()) + ".txt"))
                               .string();
  std::string text;
  for (int i = 0; i < 60; ++i) {
    text += "the quick brown fox " + std::to_string(i * i);
  }
  write_file_atomically(path, text);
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
    expect_equal({workload.model, *workload.data.train,
                  plan_of(workload.model, {layers}, 1, "gpipe", 2), config.train},
                 1e-10, name);
  }
  std::filesystem::remove(path);
}

TEST(ComputeDevice, IsProfiledWithItsCopies) {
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
  EXPECT_GT(testing::take_device_traffic().to_device, 0);
}

TEST(ComputeDevice, OneThatIsNotThereIsRefused) {
  EXPECT_EQ(compute_device("cpu", 3), at::Device(at::kCPU));
  EXPECT_THAT(compute_devices(), ::testing::Contains("cpu"));
  const std::string far = testing::test_device().str();
  const auto refusal = [](const std::string& name) {
    try {
      compute_device(name, 0);
    } catch (const Error& error) {
      EXPECT_EQ(error.code(), ErrorCode::kUnsupported);
      return std::string(error.what());
    }
    return std::string("none");
  };
  EXPECT_THAT(refusal(far.substr(0, far.find(':')) + ":3"),
              ::testing::HasSubstr("visible devices is 1"));
  if (compute_devices().size() == 1) {
    EXPECT_THAT(refusal("cuda"), ::testing::HasSubstr("use `cpu`"));
  }
}

}  // namespace
}  // namespace millrace
