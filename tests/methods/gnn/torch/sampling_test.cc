// Neighbour sampling through the training loop, against other layouts and full-graph training.
#include <ATen/ops/equal.h>
#include <ATen/ops/tensor.h>
#include <fmt/format.h>
#include <gmock/gmock.h>
#include <unistd.h>

#include <cmath>
#include <cstdlib>
#include <filesystem>
#include <numeric>

#include "millrace/api/saved_run.h"
#include "millrace/api/trainer.h"
#include "millrace/methods/gnn/torch/runtime/graph_mode.h"
#include "millrace/planning/config/parse.h"
#include "millrace/runtime/train/loop/training_loop.h"
#include "tests/runtime/train/train_testing.h"
#include "tests/support/torch/tiny.h"
#if __has_include(<gloo/context.h>)
#include "millrace/methods/gnn/graph_options.h"
#include "tests/comm/joined/joined_testing.h"
#endif

namespace millrace {
namespace {

using ::testing::Contains;
using ::testing::DoubleNear;
using ::testing::HasSubstr;
using ::testing::Pointwise;

constexpr double kSampledRounding = 1e-9;  // float64 sums in another order

// 60 training nodes, so an epoch's ninth and last step has 4.
RunConfig sampled_config(const std::string& model, const std::vector<std::string>& settings = {}) {
  Document document = parse_toml(fmt::format(R"(
[model]
name = "{}"
layers = 2
width = 8
[data]
name = "communities"
nodes = 100
classes = 4
degree = 6
features = 5
[parallel]
graph = "bgl"
[graph]
fanouts = [3, 2]
cache_share = 0.5
[train]
optimizer = "sgd"
momentum = 0.9
lr = 0.02
batch = 7
epochs = 2
eval_every_epochs = 0
dtype = "float64"
)",
                                             model),
                                 "run.toml");
  for (const std::string& setting : settings) {
    apply_setting(document, setting);
  }
  return run_config_from(document);
}

// Without profiling.
ResolvedRun sampled_run(const RunConfig& config, int replicas = 1, int microbatches = 1) {
  ResolvedRun run;
  run.config = config;
  run.workload = std::make_shared<Workload>(load_workload(config));
  run.plan.workers = replicas;
  run.plan.microbatches = microbatches;
  set_graph_plan(run.plan, {.method = GraphMethod::kBgl});
  PlanStage& stage = run.plan.stages.emplace_back();
  stage.layers = run.model().layer_names();
  stage.ranks.resize(static_cast<std::size_t>(replicas));
  std::iota(stage.ranks.begin(), stage.ranks.end(), 0);
  return run;
}

// The same on one partition, with an aggregating layer at the start of each stage.
ResolvedRun as_full_graph_run(ResolvedRun run) {
  set_graph_method(run.config.parallel, GraphMethod::kPartition);
  set_graph_options(run.config, {});
  set_graph_plan(run.plan, {.method = GraphMethod::kPartition});
  run.plan.schedule = kGraphSchedule;
  run.plan.stages.clear();
  for (const LayerPtr& layer : run.model().layers) {
    if (run.plan.stages.empty() || layer->hop() >= 0) {
      run.plan.stages.emplace_back().ranks.push_back(0);
    }
    run.plan.stages.back().layers.push_back(layer->name());
  }
  return run;
}

struct SampledOutcome {
  std::vector<double> losses;
  EvalEvent evaluation;
  std::vector<std::string> notes;
  std::map<std::string, at::Tensor> state;
  at::Tensor predicted;
};

void expect_close_outcomes(const SampledOutcome& found, const SampledOutcome& expected) {
  EXPECT_THAT(found.losses, Pointwise(DoubleNear(kSampledRounding), expected.losses));
  EXPECT_NEAR(found.evaluation.loss, expected.evaluation.loss, kSampledRounding);
  EXPECT_EQ(found.evaluation.samples, expected.evaluation.samples);
  EXPECT_NEAR(found.evaluation.validation.value().loss, expected.evaluation.validation.value().loss,
              kSampledRounding);
  EXPECT_LE(testing::max_difference(found.predicted, expected.predicted), kSampledRounding);
}

void expect_equal_state(const SampledOutcome& found, const SampledOutcome& expected) {
  ASSERT_FALSE(expected.state.empty());
  for (const auto& [name, tensor] : expected.state) {
    EXPECT_TRUE(at::equal(found.state.at(name), tensor)) << name;
  }
}

class SampledTraining : public ::testing::Test {
 protected:
  void TearDown() override { std::filesystem::remove_all(dir_); }

  SampledOutcome train(const ResolvedRun& run, const std::string& name = "run",
                       const std::string& resume = "", World* world = nullptr) const {
    SampledOutcome outcome;
    const Callback callback{
        .on_step = [&outcome](const StepEvent& event) { outcome.losses.push_back(event.loss); },
        .on_detail = [&outcome](const std::string& note) { outcome.notes.push_back(note); }};
    TrainingLoop loop(run, world, callback);
    if (!resume.empty()) {
      loop.resume(*find_resume_point(world, dir_ + "/" + resume, true));
    }
    if (world == nullptr || world->leads()) {
      std::filesystem::remove_all(dir_ + "/" + name);
    }
    outcome.evaluation = loop.fit(dir_ + "/" + name).evaluation.value();
    outcome.state = testing::state_of(loop.session());
    outcome.predicted =
        dynamic_cast<GraphMode&>(loop.session().data_mode())
            .predict_nodes(at::tensor(std::vector<int64_t>{99, 0, 40, 0}, at::kLong));
    return outcome;
  }

  const std::string dir_ =
      (std::filesystem::temp_directory_path() / fmt::format("millrace-sampled-{}", ::getpid()))
          .string();
};

TEST_F(SampledTraining, AFullFanoutAndBatchTrainAsTheFullGraph) {
  for (const char* model : {"gcn", "graphsage", "gat", "gcnii"}) {
    SCOPED_TRACE(model);
    const RunConfig config =
        sampled_config(model, {"graph.fanouts=[100]", "train.batch=60", "train.epochs=3"});
    const SampledOutcome expected = train(as_full_graph_run(sampled_run(config)));
    ASSERT_EQ(expected.losses.size(), 3U);
    expect_close_outcomes(train(sampled_run(config, 2, 2)), expected);
  }
}

// With constant weights.
TEST_F(SampledTraining, TrainingSamplesAndEvaluationDoesNot) {
  RunConfig config = sampled_config("gcn", {"train.batch=60"});
  config.train.lr = 1e-300;
  const SampledOutcome exact = train(as_full_graph_run(sampled_run(config)));
  const SampledOutcome sampled = train(sampled_run(config, 2));
  EXPECT_GT(std::abs(sampled.losses.at(0) - exact.losses.at(0)), 1e-6);
  EXPECT_NEAR(sampled.evaluation.loss, exact.evaluation.loss, kSampledRounding);
}

// The last step leaves some of the six microbatches empty.
TEST_F(SampledTraining, StepsDependOnNeitherLayoutNorPartitioner) {
  for (const char* model : {"graphsage", "gat", "gcnii"}) {
    const SampledOutcome expected = train(sampled_run(sampled_config(model)));
    ASSERT_EQ(expected.losses.size(), 18U);
    ASSERT_LT(expected.evaluation.loss, 3) << "a run that diverges magnifies rounding";
    for (const std::string partitioner : {"bgl", "random", "metis"}) {
      SCOPED_TRACE(fmt::format("{} by {}", model, partitioner));
      const RunConfig config = sampled_config(model, {"graph.partitioner=" + partitioner});
      expect_close_outcomes(train(sampled_run(config, 3, 2)), expected);
    }
  }
}

TEST_F(SampledTraining, CacheLoaderAndRecomputationChangeNoBit) {
  ResolvedRun run = sampled_run(sampled_config("gcn"), 2, 2);
  const SampledOutcome expected = train(run);
  for (const char* setting :
       {"graph.cache_policy=none", "graph.cache_policy=degree", "graph.loader_threads=7",
        "train.loading=inline", "train.checkpoint_every_steps=4"}) {
    SCOPED_TRACE(setting);
    expect_equal_state(train(sampled_run(sampled_config("gcn", {setting}), 2, 2)), expected);
  }
  run.plan.recompute = Recompute::kStage;
  expect_equal_state(train(run), expected);
}

TEST_F(SampledTraining, ResumesBitForBitWithinAnEpoch) {
  const ResolvedRun run = sampled_run(sampled_config("graphsage"), 2, 2);
  const SampledOutcome whole = train(run);
  train(sampled_run(sampled_config("graphsage", {"train.max_steps=5"}), 2, 2), "first");
  const SampledOutcome rest = train(run, "rest", "first");
  EXPECT_EQ(rest.losses, std::vector<double>(whole.losses.begin() + 5, whole.losses.end()));
  expect_equal_state(rest, whole);
}

// Without edges, each of the two epochs needs each training node's row, and nothing else.
TEST_F(SampledTraining, ReportsHitsAndRequests) {
  const RunConfig config = sampled_config("gcn", {"data.degree=0", "graph.cache_share=1"});
  EXPECT_THAT(train(sampled_run(config)).notes, Contains(HasSubstr("50.0% of 120 rows were hits")));
  const SampledOutcome two = train(sampled_run(config, 2));
  EXPECT_THAT(two.notes, Contains(HasSubstr("% of 360 (partitioner bgl")));
  EXPECT_THAT(two.notes, Contains(HasSubstr("loader threads")));
}

#if __has_include(<gloo/context.h>)
TEST_F(SampledTraining, TwoProcessesTrainAndCountAsThreads) {
  const ResolvedRun run = sampled_run(sampled_config("gcn"), 2);
  const SampledOutcome expected = train(run);
  Worlds worlds = joined_worlds(2, 2, 60);
  std::vector<SampledOutcome> found(2);
  const auto errors = run_ranks(2, [&](int process) {
    const auto index = static_cast<std::size_t>(process);
    found[index] = train(run, "joined", "", worlds[index].get());
    worlds[index]->close(30);
  });
  ASSERT_EQ(thrown(errors), "");
  expect_close_outcomes(found[0], expected);
  EXPECT_TRUE(at::equal(found[1].predicted, found[0].predicted));
  EXPECT_THAT(found[0].notes, Contains(expected.notes.at(0)));
  EXPECT_THAT(found[0].notes, Contains(expected.notes.at(1)));
}
#endif

TEST_F(SampledTraining, ATrainerAndItsRunFolderAgree) {
  ::setenv("MILLRACE_CACHE", (dir_ + "/cache").c_str(), 1);
  const std::string run_dir = dir_ + "/run";
  Trainer trainer(sampled_config("gcnii", {"parallel.workers=2",
                                           "parallel.cluster=tests/processes/cluster.toml"}),
                  {.run_dir = run_dir, .profile_s = 0.01});
  EXPECT_EQ(trainer.fit().steps, 18);
  const at::Tensor nodes = at::tensor(std::vector<int64_t>{7, 3, 90}, at::kLong);
  EXPECT_LE(
      testing::max_difference(Predictor(run_dir).predict({nodes}).at(0), trainer.predict(nodes)),
      kSampledRounding);
}

}  // namespace
}  // namespace millrace
