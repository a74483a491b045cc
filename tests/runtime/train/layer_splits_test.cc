// Runs whose layers are split by samples, rows and channels, against runs with whole layers.
#include "millrace/model/layer_splits.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <utility>

#include "millrace/base/file.h"
#include "millrace/base/scratch_folder.h"
#include "millrace/model/layers.h"
#include "millrace/planning/schedule/split.h"
#include "millrace/runtime/train/prepare.h"
#include "tests/runtime/train/train_testing.h"
#include "tests/support/needs_methods.h"
#include "tests/support/torch/tiny.h"
#include "tests/tools/verify/small_runs.h"

namespace millrace {
namespace {

class LayerSplitRuns : public ::testing::Test {
 protected:
  // Takes the 6 x 6 images of a small run.
  LayerSplitRuns() {
    model_.name = "tiles";
    model_.input = job_.model().input;
    model_.target = job_.model().target;
    model_.loss = cross_entropy();
    const int first = model_.append(conv2d("conv1", model_.input.sample_shape[0], 4, 4, 2));
    model_.append(tanh("tanh"));  // 7 rows
    const int second = model_.append(conv2d("conv2", 4, 4, 3, 1));
    model_.append(add("add"), {first, second});
    model_.append(conv2d("strided", 4, 4, 3, 1, 2));  // 4 rows
    model_.append(max_pool2d("pool", 2));
    model_.append(flatten("flatten"));
    model_.append(dropout("dropout", 0.25));
    model_.append(linear("fc", 16, job_.model().output().sample_shape[0]));
  }

  static RunConfig in_float64(RunConfig config) {
    config.train.dtype = "float64";
    return config;
  }

  // Three steps with two microbatches of three samples, which do not divide evenly.
  std::map<std::string, at::Tensor> train(const Plan& plan) const {
    TrainConfig config = testing::config_of(6);
    config.clip_norm = 0.5;
    Session session({.model = &model_, .plan = plan, .policy = "", .train = config});
    session.train(*job_.data().train, SampleOrder(job_.data().train->size(), 6, 1), 0, 0, 3, {});
    return testing::state_of(session);
  }

  void expect_verified(const std::string& name, int parts, const LayerSplits& splits) const {
    RunConfig config = small_run(name, "1f1b", {1});
    const ResolvedRun whole = prepare(config, options_);
    const auto layers = static_cast<int>(whole.model().layers.size());
    Plan plan = split_plan(testing::plan_of(whole.model(), {layers}, 1, "1f1b"), parts);
    plan.layer_splits = splits;
    const ScratchFolder folder;
    config.parallel.plan = folder.file("plan.json");
    write_file_atomically(config.parallel.plan, to_json(to_value(plan)));
    config.parallel.workers = parts;
    config.parallel.split = "tensor";
    config.parallel.stages.reset();
    config.parallel.replicas.clear();
    const VerifyResult result = verify(config, options_, {.steps = 2});
    EXPECT_TRUE(result.equal) << explain(result);
  }

  const PrepareOptions options_{.cache_dir = "", .fresh = false, .profile_s = 0.0};
  const ResolvedRun job_ = prepare(in_float64(small_run("mlp", "1f1b", {1})), options_);
  Model model_;
};

// Only the order of float64 sums differs.
TEST_F(LayerSplitRuns, EqualWholeLayers) {
  const auto whole = train(testing::plan_of(model_, {9}, 1, "1f1b", 2));
  LayerSplits by_rows;
  for (const char* name : {"conv1", "tanh", "conv2", "add", "strided"}) {
    by_rows[name] = {.rows = 4};
  }
  const LayerSplits mixed = {{"conv1", {.samples = 2, .rows = 2}},
                             {"tanh", {.rows = 3}},
                             {"conv2", {.channels = 4}},
                             {"add", {.samples = 4}},
                             {"strided", {.rows = 3}},
                             {"pool", {.samples = 2, .rows = 2}},
                             {"flatten", {.samples = 3}},
                             {"dropout", {.samples = 2}},
                             {"fc", {.samples = 4}}};
  const LayerSplits placed = {{"conv1", {.rows = 2, .channels = 2, .ranks = {2, 0, 3, 1}}},
                              {"tanh", {.rows = 2, .channels = 2}},
                              {"conv2", {.samples = 2, .channels = 2}},
                              {"add", {.ranks = {2}}},
                              {"strided", {.channels = 3, .ranks = {3, 1, 2}}},
                              {"dropout", {.samples = 2, .ranks = {1, 0}}},
                              {"fc", {.samples = 2, .ranks = {3, 2}}}};
  const LayerSplits grid = {{"conv1", {.rows = 2, .columns = 2}},
                            {"tanh", {.columns = 3}},
                            {"conv2", {.channels = 2, .columns = 2}},
                            {"add", {.rows = 4}},
                            {"strided", {.ranks = {3, 1, 2}, .columns = 3}},
                            {"pool", {.samples = 2, .columns = 2}}};
  Plan recomputed = testing::plan_of(model_, {9}, 1, "1f1b", 2);
  recomputed.recompute = Recompute::kLayer;
  for (const LayerSplits& splits : {by_rows, mixed, placed, grid}) {
    for (const Plan& layout : {recomputed, testing::plan_of(model_, {2, 7}, 1, "zb-h1", 2)}) {
      Plan plan = split_plan(layout, 4);
      plan.layer_splits = splits;
      const auto state = train(plan);
      for (const auto& [name, tensor] : whole) {
        EXPECT_LT(state.at(name).sub(tensor).abs().max().item<double>(), 1e-9)
            << name << " of " << describe(plan);
      }
    }
  }
}

TEST_F(LayerSplitRuns, APlanFileIsVerified) {
  MILLRACE_NEEDS_METHODS();
  expect_verified("lenet", 2,
                  {{"conv1", {.rows = 2}},
                   {"relu1", {.rows = 2}},
                   {"pool1", {.rows = 2}},
                   {"conv2", {.rows = 2}},
                   {"relu2", {.samples = 2}},
                   {"fc1", {.channels = 2}},
                   {"fc2", {.ranks = {1}}}});
}

TEST_F(LayerSplitRuns, EmbeddingsAndLstmsSplitBySamplesAndChannels) {
  MILLRACE_NEEDS_METHODS();
  expect_verified("lstm-lm", 4,
                  {{"tokens", {.samples = 2, .channels = 2}},
                   {"lstm1", {.samples = 2, .channels = 2, .ranks = {3, 0, 1, 2}}},
                   {"projection", {.channels = 3}}});
}

TEST_F(LayerSplitRuns, ASplitThatALayerLacksIsRejected) {
  for (const auto& [splits, message] : std::vector<std::pair<LayerSplits, std::string>>{
           {LayerSplits{{"fc", {.rows = 2}}}, "2 ways by rows; use at most 1"},
           {LayerSplits{{"pool", {.rows = 3}}}, "3 ways by rows; use at most 2"},
           {LayerSplits{{"conv1", {.channels = 5}}}, "5 ways by channels; use at most 4"},
           {LayerSplits{{"fc9", {.samples = 2}}}, "has no layer"}}) {
    try {
      check_layer_splits(model_, splits, 8);
      ADD_FAILURE() << message;
    } catch (const Error& error) {
      EXPECT_THAT(error.what(), ::testing::HasSubstr(message));
    }
  }
}

}  // namespace
}  // namespace millrace
