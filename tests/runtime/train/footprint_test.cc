// Evaluation, replanning and export without the whole model or the whole batch in one place.
#include <ATen/ops/cat.h>
#include <ATen/ops/equal.h>
#include <ATen/ops/linear.h>
#include <gmock/gmock.h>
#include <unistd.h>

#include <filesystem>
#include <numeric>

#include "millrace/runtime/train/state/checkpoint_model.h"
#include "millrace/runtime/train/state/checkpointing.h"
#include "tests/comm/joined/joined_testing.h"
#include "tests/runtime/train/train_testing.h"
#include "tests/support/torch/tiny.h"

namespace millrace {
namespace {

namespace fs = std::filesystem;
using testing::plan_of;

class FootprintTest : public ::testing::Test {
 protected:
  FootprintTest() {
    config_.momentum = 0.9;
    fs::create_directories(dir_);
  }
  ~FootprintTest() override { fs::remove_all(dir_); }

  std::unique_ptr<Session> session_of(const Plan& plan, World* world = nullptr) const {
    return std::make_unique<Session>(SessionSetup{
        .model = &model_, .world = world, .plan = plan, .policy = "", .train = config_});
  }
  void train(Session& session, int64_t first_step) const {
    session.train(data_, SampleOrder(data_.size(), config_.batch, 1), 0, first_step, 1, {});
  }
  Batch all_samples() const {
    std::vector<int64_t> indices(data_.size());
    std::iota(indices.begin(), indices.end(), 0);
    return data_.get(indices.data(), data_.size(), at::kDouble);
  }
  Plan sharded() const {
    Plan plan = plan_of(model_, {7}, 2, "1f1b");
    plan.shard = Shard::kZero3;
    return plan;
  }

  // Trains a step under each plan in two processes. Returns the bytes that moved between the two.
  int64_t change_plan(const Plan& before, const Plan& after) const {
    const std::unique_ptr<Session> alone = session_of(plan_of(model_, {7}, 1, "1f1b"));
    train(*alone, 0);
    train(*alone, 1);
    const StateDict expected = testing::state_of(*alone);
    Worlds worlds = joined_worlds(2, 2, 60);
    int64_t moved = 0;
    const auto errors = run_ranks(2, [&](int process) {
      World* world = worlds[static_cast<std::size_t>(process)].get();
      std::unique_ptr<Session> session = session_of(before, world);
      train(*session, 0);
      std::vector<StatePiece> state = take_state(*session);
      session.reset();
      session = session_of(after, world);
      const int64_t bytes = load_pieces(*session, std::move(state));
      train(*session, 1);
      const StateDict found = testing::state_of(*session);
      if (process == 0) {
        moved = bytes;
        for (const auto& [name, tensor] : expected) {
          EXPECT_LT(testing::max_difference(found.at(name), tensor), 1e-12) << name;
        }
      }
    });
    for (const auto& error : errors) {
      EXPECT_FALSE(error) << error->what();
    }
    return moved;
  }

  const Model model_ = testing::mlp4();
  const testing::TensorData data_ = testing::mlp4_data(21);
  TrainConfig config_ = testing::config_of(8, 0.05);
  const fs::path dir_ =
      fs::temp_directory_path() / ("millrace-footprint-" + std::to_string(::getpid()));
};

TEST_F(FootprintTest, ANewPlanMovesOnlyTheLayerThatChangesHands) {
  EXPECT_EQ(change_plan(plan_of(model_, {4, 3}, 1, "1f1b"), plan_of(model_, {2, 5}, 1, "1f1b")),
            2 * (16 * 16 + 16) * 8)
      << "the weights and momentum of linear2";
}

TEST_F(FootprintTest, ANewPlanMayShardOrStopSharding) {
  change_plan(sharded(), plan_of(model_, {4, 3}, 1, "1f1b"));
  change_plan(plan_of(model_, {4, 3}, 1, "1f1b"), sharded());
}

TEST_F(FootprintTest, ShardsOfSeveralProcessesAreExportedWhole) {
  Worlds worlds = joined_worlds(2, 2, 60);
  const auto errors = run_ranks(2, [&](int process) {
    const auto session = session_of(sharded(), worlds[static_cast<std::size_t>(process)].get());
    train(*session, 0);
    EXPECT_TRUE(export_session(*session, model_, dir_ / "no" / "folder.safetensors", 0));
    EXPECT_FALSE(export_session(*session, model_, dir_ / "model.safetensors", 0));
    const StateDict state = testing::state_of(*session);
    if (process == 0) {
      const std::vector<NamedTensor> stored = read_safetensors(dir_ / "model.safetensors");
      EXPECT_EQ(stored.size(), 8U);
      for (const NamedTensor& each : stored) {
        EXPECT_TRUE(at::equal(each.tensor, state.at(each.name))) << each.name;
      }
    }
  });
  for (const auto& error : errors) {
    EXPECT_FALSE(error) << error->what();
  }
}

TEST_F(FootprintTest, ACheckpointReadLayerByLayerComputesAsLibtorchDoes) {
  const Plan plan = plan_of(model_, {4, 3}, 1, "1f1b", 2);
  const std::unique_ptr<Session> session = session_of(plan);
  train(*session, 0);
  const StateDict state = testing::state_of(*session);
  CheckpointManifest manifest;
  manifest.model = model_.name;
  manifest.batch = 8;
  manifest.optimizer = "sgd";
  CheckpointReader reader(save_session(*session, model_, config_, dir_, manifest));
  const Batch all = all_samples();
  at::Tensor expected = all.input;
  for (const std::string layer : {"linear1", "linear2", "linear3", "linear4"}) {
    expected = at::linear(expected, state.at(layer + ".weight"), state.at(layer + ".bias"));
    expected = layer == "linear4" ? expected : expected.tanh();
  }
  for (const int64_t budget : {1, 4000, 1 << 30}) {
    CheckpointModel stored(model_, reader, plan, at::kCPU, budget);
    const LossSums sums = stored.evaluate(data_, 8);
    EXPECT_EQ(sums.samples, 21);
    EXPECT_NEAR(sums.loss, expected.sub(all.target).square().sum().item<double>() / 2, 1e-11);
    BatchList inputs(std::vector{StepInput{Batch{all.input, {}}}});
    const std::vector<Tensors> outputs = stored.predict(inputs);
    ASSERT_EQ(outputs.size(), 2U);
    EXPECT_LT(testing::max_difference(at::cat({outputs[0][0], outputs[1][0]}), expected), 1e-12);
  }
}

}  // namespace
}  // namespace millrace
