// Trainer against a plain loop on libtorch's autograd.
#include "millrace/api/trainer.h"

#include <ATen/TensorOperators.h>
#include <ATen/ops/equal.h>
#include <ATen/ops/linear.h>
#include <gmock/gmock.h>
#include <unistd.h>

#include <cstdlib>
#include <filesystem>
#include <numeric>

#include "millrace/base/file.h"
#include "millrace/core/plan.h"
#include "tests/base/caught.h"
#include "tests/support/torch/tiny.h"

namespace millrace {
namespace {

namespace fs = std::filesystem;
using ::testing::HasSubstr;

constexpr double kLr = 0.05;
constexpr double kRounding = 1e-12;  // float64 sums in another order

Model two_layers() {
  Model model{"two-layers", {{8}, at::kDouble}, {{4}, at::kDouble}, {}, {}, half_squared_error()};
  model.append(linear("in", 8, 16));
  model.append(relu("relu"));
  model.append(linear("out", 16, 4));
  return model;
}

at::Tensor reference_output(const StateDict& state, const at::Tensor& input) {
  const at::Tensor hidden = at::linear(input, state.at("in.weight"), state.at("in.bias")).relu();
  return at::linear(hidden, state.at("out.weight"), state.at("out.bias"));
}

at::Tensor reference_loss(const StateDict& state, const Batch& batch) {
  return (reference_output(state, batch.input) - batch.target).square().sum(1).mean() / 2;
}

// One step of SGD; returns the loss.
double reference_step(StateDict& state, const Batch& batch) {
  for (auto& [name, tensor] : state) {
    tensor.requires_grad_();
  }
  const at::Tensor loss = reference_loss(state, batch);
  loss.backward();
  for (auto& [name, tensor] : state) {
    tensor = tensor.detach() - kLr * tensor.grad();
  }
  return loss.item<double>();
}

Batch batch_of(int64_t samples) {
  std::vector<int64_t> indices(samples);
  std::iota(indices.begin(), indices.end(), 0);
  return testing::mlp4_data(samples).get(indices.data(), samples, at::kDouble);
}

class TrainerTest : public ::testing::Test {
 protected:
  TrainerTest() {
    fs::create_directories(dir_);
    ::setenv("MILLRACE_CACHE", (dir_ / "cache").c_str(), 1);
    write_file_atomically(dir_ / "run.toml", "[train]\nbatch = 8\nepochs = 2\nlr = 0.05\n");
  }
  ~TrainerTest() override { fs::remove_all(dir_); }

  Trainer make(const std::vector<std::string>& overrides, TrainerOptions options = {},
               bool with_test_set = true) const {
    DataSplits data{std::make_unique<testing::TensorData>(testing::mlp4_data(36)), nullptr};
    if (with_test_set) {
      data.test = std::make_unique<testing::TensorData>(testing::mlp4_data(11));
    }
    return {load_config(dir_ / "run.toml", overrides), two_layers(), std::move(data),
            std::move(options)};
  }

  const fs::path dir_ = fs::temp_directory_path() / ("millrace-api-" + std::to_string(::getpid()));
};

TEST_F(TrainerTest, StepPredictAndEvaluateEqualAutogradInEveryLayout) {
  const std::vector<std::vector<std::string>> layouts = {
      {},
      {"parallel.workers=2", "parallel.stages=2", "parallel.microbatches=4"},
      {"parallel.workers=2", "parallel.plan=data-parallel"},
      {"parallel.workers=2", "parallel.plan=data-parallel", "parallel.shard=zero-3"},
      {"parallel.workers=2", "parallel.split=tensor"}};
  for (const std::vector<std::string>& layout : layouts) {
    SCOPED_TRACE(::testing::PrintToString(layout));
    Trainer trainer = make(layout);
    StateDict expected = trainer.state_dict();
    for (const int64_t samples : {8, 13, 1, 8}) {
      const Batch batch = batch_of(samples);
      EXPECT_NEAR(trainer.step(batch), reference_step(expected, batch), kRounding);
    }
    const StateDict state = trainer.state_dict();
    ASSERT_EQ(state.size(), 4U);
    for (const auto& [name, tensor] : state) {
      EXPECT_LT(testing::max_difference(tensor, expected.at(name)), kRounding) << name;
    }
    const at::Tensor inputs =
        batch_of(301).input;  // several windows of batches, the last one short
    EXPECT_LT(testing::max_difference(trainer.predict(inputs), reference_output(expected, inputs)),
              kRounding);
    const EvalEvent evaluated = trainer.evaluate();
    EXPECT_EQ(evaluated.samples, 11);
    EXPECT_NEAR(evaluated.loss, reference_loss(expected, batch_of(11)).item<double>(), kRounding);
  }
}

TEST_F(TrainerTest, FitOnAStreamEqualsAutograd) {
  const std::vector<StepInput> steps = {{batch_of(8)}, {batch_of(3)}, {batch_of(11)}};
  Trainer trainer(load_config(dir_ / "run.toml", {"parallel.workers=2", "parallel.stages=2",
                                                  "parallel.microbatches=4"}),
                  two_layers(), batch_of(8), {.run_dir = dir_ / "run", .profile_s = 0.01});
  StateDict expected = trainer.state_dict();
  BatchList stream(steps);
  EXPECT_EQ(trainer.fit(stream, nullptr, 2).samples, 44);
  for (std::size_t i = 0; i < 2 * steps.size(); ++i) {
    reference_step(expected, steps[i % steps.size()].batch);
  }
  for (const auto& [name, tensor] : trainer.state_dict()) {
    EXPECT_LT(testing::max_difference(tensor, expected.at(name)), kRounding) << name;
  }
}

TEST_F(TrainerTest, FitCallsEveryCallbackAndWritesTheRunFolder) {
  Trainer trainer = make({"train.momentum=0.9"}, {.run_dir = dir_ / "run"});
  std::string events;
  trainer.add_callback({.on_start = [&](const StartEvent&) { events += '['; },
                        .on_step = [&](const StepEvent&) { events += 's'; },
                        .on_eval = [&](const EvalEvent&) { events += 'E'; },
                        .on_checkpoint = [&](const CheckpointEvent&) { events += 'C'; },
                        .on_done = [&](const DoneEvent&) { events += ']'; }});
  trainer.add_callback(
      {.on_eval = [&](const EvalEvent& event) { events += std::to_string(event.epoch); }});
  const DoneEvent done = trainer.fit();
  EXPECT_EQ(events, "[sssssE1CsssssE2C]");
  EXPECT_EQ(done.samples, 72);
  EXPECT_TRUE(fs::exists(dir_ / "run/report.html"));
  EXPECT_EQ(trainer.state_dict().size(), 4U) << "without the optimizer's state";
  EXPECT_THAT(caught([&] { make({}, {.run_dir = dir_ / "run"}).fit(); }).message(),
              HasSubstr("holds a run already"));
}

TEST_F(TrainerTest, StepsContinueFromACheckpoint) {
  Trainer first = make({"train.momentum=0.9"});
  first.step(batch_of(8));
  first.save_checkpoint(dir_ / "saved");
  Trainer second = make({"train.momentum=0.9"}, {.resume = dir_ / "saved"});
  for (int step = 0; step < 2; ++step) {
    EXPECT_EQ(second.step(batch_of(5)), first.step(batch_of(5)));
  }
}

TEST_F(TrainerTest, AStoppedFitContinuesToTheSameWeights) {
  Trainer whole = make({"train.epochs=40"}, {.run_dir = dir_ / "whole"}, false);
  whole.fit();
  Trainer stopped = make({"train.epochs=40"}, {.run_dir = dir_ / "stopped"}, false);
  bool stop = false;
  stopped.add_callback({.on_step = [&](const StepEvent& event) { stop = stop || event.step == 3; },
                        .stop_requested = [&] { return stop; }});
  EXPECT_TRUE(stopped.fit().interrupted);
  stop = false;
  EXPECT_FALSE(stopped.fit().interrupted);
  EXPECT_TRUE(at::equal(stopped.state_dict().at("in.weight"), whole.state_dict().at("in.weight")));
}

TEST_F(TrainerTest, RejectedArgumentsLeaveItUsable) {
  Trainer trainer = make({}, {}, false);
  const Batch good = batch_of(8);
  const auto error_of = [&](const Batch& batch) {
    return caught([&] { trainer.step(batch); }).message();
  };
  EXPECT_THAT(error_of({good.input.slice(1, 0, 7), good.target}), HasSubstr("found float64 [7]"));
  EXPECT_THAT(error_of({good.input, good.target.slice(0, 0, 3)}),
              HasSubstr("8 inputs but 3 targets"));
  EXPECT_THAT(error_of({good.input, good.target.to(at::kLong)}), HasSubstr("found int64"));
  EXPECT_THAT(error_of({good.input, {}}), HasSubstr("with targets"));
  EXPECT_THAT(error_of({good.input.slice(0, 0, 0), good.target}), HasSubstr("at least one sample"));
  EXPECT_THAT(caught([&] { trainer.evaluate(); }).message(), HasSubstr("no test set"));
  EXPECT_THAT(caught([&] { trainer.evaluate(testing::count_to(3)); }).message(),
              HasSubstr("expects inputs"));
  EXPECT_GT(trainer.step({good.input.to(at::kFloat), good.target}), 0);
}

TEST_F(TrainerTest, StepNeedsAFlush) {
  Trainer trainer = make({"parallel.schedule=pipedream"});
  EXPECT_EQ(caught([&] { trainer.step(batch_of(8)); }).key(), "parallel.schedule");
}

TEST_F(TrainerTest, AFailedCallbackClosesIt) {
  Trainer trainer = make({});
  trainer.add_callback({.on_step = [](const StepEvent&) { throw std::range_error("mine"); }});
  EXPECT_THROW(trainer.step(batch_of(8)), std::range_error);
  EXPECT_THAT(caught([&] { trainer.state_dict(); }).message(), HasSubstr("closed"));
}

TEST_F(TrainerTest, AConfigurationFromCodeIsChecked) {
  RunConfig config;
  config.model.name = "mlp";
  config.data.name = "synthetic";
  config.train.batch = 0;
  EXPECT_EQ(caught([&] { const Trainer trainer(config); }).key(), "train.batch");
}

TEST_F(TrainerTest, FactoriesMayCaptureState) {
  int calls = 0;
  add_model({"captured", "", "", [&calls](ModelRequest&) {
               ++calls;
               return two_layers();
             }});
  add_dataset({"captured", "", "", [samples = 9](Reader&, uint64_t) -> DataSplits {
                 return {std::make_unique<testing::TensorData>(testing::mlp4_data(samples)),
                         std::make_unique<testing::TensorData>(testing::mlp4_data(samples))};
               }});
  Trainer trainer(load_config(
      dir_ / "run.toml", {"model.name=captured", "data.name=captured", "train.dtype=float64"}));
  EXPECT_EQ(trainer.evaluate().samples, 9);
  EXPECT_EQ(calls, 1);
}

}  // namespace
}  // namespace millrace
