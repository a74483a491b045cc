// Trainer against a plain loop on libtorch's autograd.
#include "millrace/api/trainer.h"

#include <ATen/TensorOperators.h>
#include <ATen/ops/equal.h>
#include <ATen/ops/linear.h>
#include <gmock/gmock.h>
#include <unistd.h>

#include <cstdlib>
#include <filesystem>
#include <mutex>
#include <numeric>

#include "millrace/base/file.h"
#include "millrace/core/plan.h"
#include "millrace/runtime/checkpoint/checkpoint.h"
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

// Passes its input on, and notes the most samples that it has seen at once.
class SampleCounter final : public Layer {
 public:
  struct Seen {
    std::mutex mutex;
    int64_t training = 0;
    int64_t evaluating = 0;
  };
  explicit SampleCounter(Seen& seen) : Layer("counter"), seen_(seen) {}
  const char* kind() const override { return "counter"; }
  TensorSpec output(const TensorSpecs& inputs) const override { return inputs[0]; }
  std::vector<ParameterSpec> parameters() const override { return {}; }
  at::Tensor forward(const LayerContext& context, at::TensorList inputs, const Tensors&,
                     Tensors&) const override {
    const std::lock_guard lock(seen_.mutex);
    int64_t& most = context.training ? seen_.training : seen_.evaluating;
    most = std::max(most, inputs[0].size(0));
    return inputs[0];
  }
  Tensors backward_input(const LayerContext&, Tensors&, const Tensors&, const at::Tensor& grad,
                         bool, Tensors&) const override {
    return {grad};
  }
  void backward_weight(const LayerContext&, const Tensors&, const Tensors&) const override {}

 private:
  Seen& seen_;
};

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
  EXPECT_EQ(events, "[sssssCE1sssssCE2]");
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

TEST_F(TrainerTest, ProfilingAndEvaluationRunNoMoreSamplesThanTraining) {
  SampleCounter::Seen seen;
  Model model = two_layers();
  model.append(std::make_unique<SampleCounter>(seen));
  Trainer trainer(load_config(dir_ / "run.toml", {"parallel.workers=2", "parallel.microbatches=2",
                                                  "parallel.plan=data-parallel"}),
                  std::move(model), batch_of(8), {.profile_s = 0});
  trainer.plan();
  EXPECT_EQ(seen.training, 2);
  const double loss = reference_loss(trainer.state_dict(), batch_of(7)).item<double>();
  BatchList batches({{batch_of(7)}});
  EXPECT_NEAR(trainer.evaluate(batches).loss, loss, kRounding);
  EXPECT_NEAR(trainer.evaluate(testing::mlp4_data(7)).loss, loss, kRounding);
  EXPECT_EQ(trainer.predict(batch_of(21).input).size(0), 21);
  EXPECT_EQ(seen.evaluating, 2);
}

TEST_F(TrainerTest, AProfileFromAFileReplacesProfiling) {
  const std::string file = dir_ / "run" / "profile.json";
  make({}, {.run_dir = dir_ / "run", .profile_s = 0}).fit();
  Profile profile = profile_from(read_document(file));
  profile.layers[0].forward_s = 100;
  write_file_atomically(file, to_json(to_value(profile)));
  EXPECT_GT(make({}, {.profile = file}).prediction().window_s, 100);
  profile.layers[0].weight_shape = {32, 8};
  write_file_atomically(file, to_json(to_value(profile)));
  EXPECT_THAT(caught([&] { make({}, {.profile = file}).plan(); }).message(),
              HasSubstr("another shape"));
}

TEST_F(TrainerTest, AnEpochIsSavedBeforeItIsEvaluated) {
  const std::string run_dir = dir_ / "run";
  Trainer trainer = make({}, {.run_dir = run_dir, .profile_s = 0});
  std::vector<int64_t> saved;
  trainer.add_callback({.on_eval = [&](const EvalEvent& /*event*/) {
    saved.push_back(CheckpointReader(resolve_checkpoint(run_dir)).manifest().step);
  }});
  trainer.fit();
  EXPECT_THAT(saved, ::testing::ElementsAre(5, 10));
}

// The test data advances a generator that the training data's state includes.
TEST_F(TrainerTest, ACheckpointHasTheStreamsStateAfterItsEvaluation) {
  struct Drawing final : BatchStream {
    explicit Drawing(int& shared) : draws(shared) {}
    void begin(int64_t epoch, int64_t skipped) override {
      ++draws;
      list.begin(epoch, skipped);
    }
    std::optional<StepInput> next() override { return list.next(); }
    std::string state(int64_t, int64_t) override { return std::to_string(draws); }
    int& draws;
    BatchList list{{StepInput{batch_of(8)}}};
  };
  int draws = 0;
  Drawing train(draws);
  Drawing test(draws);
  Trainer(load_config(dir_ / "run.toml"), two_layers(), batch_of(8),
          {.run_dir = dir_ / "run", .profile_s = 0})
      .fit(train, &test, 1);
  EXPECT_EQ(CheckpointReader(resolve_checkpoint(dir_ / "run")).manifest().stream_state, "2");
}

TEST_F(TrainerTest, ExportsShardsWithAnIndexAndReplacesEarlierOnes) {
  Trainer trainer = make({"parallel.workers=2", "parallel.stages=2"}, {.profile_s = 0});
  trainer.step(batch_of(8));
  const fs::path out = dir_ / "out";
  EXPECT_THAT(caught([&] { trainer.export_weights(out / "model.safetensors"); }).message(),
              HasSubstr("cannot write"));
  trainer.export_weights(out, 1);
  trainer.export_weights(out / "model.safetensors");
  trainer.export_weights(out, 600);  // the tensors have 128, 1024, 32 and 512 bytes
  EXPECT_EQ(std::distance(fs::directory_iterator(out), fs::directory_iterator()), 4);
  const Document index = read_document(out / "model.safetensors.index.json");
  EXPECT_EQ(Reader(index).object("metadata").integer("total_size"), 1696);
  Reader files = Reader(index).object("weight_map");
  EXPECT_EQ(files.text("out.bias"), "model-00003-of-00003.safetensors");
  for (const auto& [name, tensor] : trainer.state_dict()) {
    EXPECT_TRUE(at::equal(by_name(read_safetensors(out / files.text(name))).at(name), tensor));
  }
}

}  // namespace
}  // namespace millrace
