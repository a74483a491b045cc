// A run that finds its plan slower than another, by what its own steps took, goes over to that one,
// and ends with the weights that it would have had anyway. Emulated devices are slower here than
// their prediction knows.
#include "millrace/runtime/train/replan.h"

#include <ATen/ops/equal.h>
#include <gmock/gmock.h>
#include <unistd.h>

#include <filesystem>
#include <map>

#include "millrace/base/file.h"
#include "millrace/planning/config/parse.h"
#include "millrace/runtime/checkpoint/checkpoint.h"
#include "millrace/runtime/train/loop/training_loop.h"
#include "millrace/tools/verify/comparison.h"
#include "tests/support/needs_methods.h"

namespace millrace {
namespace {

namespace fs = std::filesystem;

constexpr int kLayers = 8;

// Of the step's five slots, four then take four times as long.
Trace with_slow_second_rank(Trace trace) {
  trace.ranks[1].compute_s *= 4;
  trace.step_s *= (1 + 4 * 4) / 5.0;
  return trace;
}

class ReplanTest : public ::testing::Test {
 protected:
  ReplanTest()
      : folder_(fs::temp_directory_path() / ("millrace-replan-" + std::to_string(::getpid()))) {
    fs::create_directories(folder_);
    Profile profile;
    profile.model = "eight";
    profile.samples_per_microbatch = 4;
    for (int l = 0; l < kLayers; ++l) {
      LayerProfile layer;
      layer.name = "layer" + std::to_string(l);
      layer.forward_s = 4e-4;
      layer.input_gradient_s = 4e-4;
      layer.weight_gradient_s = 4e-4;
      layer.update_s = 1e-5;
      layer.output_bytes = 160;
      layer.parameter_bytes = 4000;
      layer.stash_bytes = 160;
      profile.layers.push_back(layer);
    }
    make_chain(profile);
    write_file_atomically(profile_file(), to_json(to_value(profile)) + "\n");
  }
  ~ReplanTest() override { fs::remove_all(folder_); }

  std::string profile_file() const { return (folder_ / "profile.json").string(); }

  // Two stages for two devices that are said to be equal, while the second is four times slower.
  ResolvedRun job(const std::string& planner, const std::string& replan) {
    ResolvedRun job =
        prepare(run_config_from(parse_toml(
                    "[parallel]\nworkers = 2\nstages = 2\nreplicas = 1\nmicrobatches = 4\n"
                    "plan = \"" +
                        planner + "\"\nreplan = \"" + replan +
                        "\"\n"
                        "[train]\nbatch = 16\nmomentum = 0.9\ndtype = \"float64\"\nmax_steps = 30\n"
                        "[emulate]\nprofile = \"" +
                        profile_file() + "\"\n",
                    "run.toml")),
                {});
    EXPECT_EQ(job.plan.stages[0].layers.size(), kLayers / 2);
    job.emulation->cluster.relative_speed = {1, 0.25};
    return job;
  }

  std::map<std::string, at::Tensor> train_to_end(ResolvedRun& job, const std::string& name) {
    const std::string run_dir = (folder_ / name).string();
    const Callback callback{.on_note = [this](const std::string& text) { notes_.push_back(text); },
                            .on_replan = [this](const Plan&) { ++num_replans_; }};
    TrainingLoop loop(job, nullptr, callback);
    result_ = loop.fit(run_dir);
    job = loop.run();
    std::map<std::string, at::Tensor> state;
    for (const NamedTensor& tensor : read_checkpoint(resolve_checkpoint(run_dir)).tensors) {
      state[tensor.name] = tensor.tensor;
    }
    return state;
  }

  fs::path folder_;
  std::vector<std::string> notes_;
  TrainResult result_;
  ReplanState state_;
  int num_replans_ = 0;
};

TEST_F(ReplanTest, ARunGoesOverToTheFasterPlanAndEndsWithTheSameWeights) {
  MILLRACE_NEEDS_METHODS();
  ResolvedRun kept = job("pipedream", "never");
  const auto expected = train_to_end(kept, "never");
  EXPECT_EQ(num_replans_, 0);
  EXPECT_EQ(kept.plan.stages[0].layers.size(), kLayers / 2);
  for (const std::string planner : {"pipedream", "ftpipehd"}) {
    SCOPED_TRACE(planner);
    num_replans_ = 0;
    ResolvedRun changed = job(planner, "once");
    const auto state = train_to_end(changed, planner);
    EXPECT_EQ(num_replans_, 1);
    EXPECT_GT(changed.plan.stages[0].layers.size(), kLayers / 2);
    EXPECT_EQ(result_.done.steps, 30);
    EXPECT_EQ(result_.measured.num_steps, 10) << "those of the plan that it ended with";
    EXPECT_THAT(notes_, ::testing::Contains(::testing::HasSubstr("after step 20 the plan")));
    ASSERT_EQ(state.size(), expected.size());
    for (const auto& [tensor, value] : expected) {
      EXPECT_LT(internal::relative_difference(state.at(tensor), value), 1e-9) << tensor;
    }
  }
}

TEST_F(ReplanTest, ShardedStagesChangeTheirPlanToo) {
  const auto sharded = [this](const std::string& replan) {
    RunConfig config = job("pipedream", replan).config;
    config.parallel.workers = 4;
    config.parallel.replicas = {2};
    config.parallel.shard = Shard::kZero3;
    ResolvedRun run = prepare(config, {});
    run.emulation->cluster.relative_speed = {1, 1, 0.25, 0.25};
    return run;
  };
  ResolvedRun kept = sharded("never");
  const auto expected = train_to_end(kept, "never");
  ResolvedRun changed = sharded("once");
  const auto state = train_to_end(changed, "once");
  EXPECT_EQ(num_replans_, 1);
  EXPECT_EQ(changed.plan.shard, Shard::kZero3);
  for (const auto& [tensor, value] : expected) {
    EXPECT_LT(internal::relative_difference(state.at(tensor), value), 1e-9) << tensor;
  }
}

TEST_F(ReplanTest, OnlineLooksAgainAndKeepsWhatIsGood) {
  MILLRACE_NEEDS_METHODS();
  ResolvedRun changed = job("ftpipehd", "online");
  train_to_end(changed, "online");
  EXPECT_GE(num_replans_, 1);
  EXPECT_LE(num_replans_, 2) << "a plan by the true speeds has nothing to gain";
  EXPECT_GT(changed.plan.stages[0].layers.size(), kLayers / 2);
}

// By the devices' speeds the best cut is 7 to 1; by layers that seem slower there, 5 or 6 to the
// rest.
TEST_F(ReplanTest, TheCutFollowsWhatWasMeasured) {
  MILLRACE_NEEDS_METHODS();
  for (const std::string planner : {"pipedream", "ftpipehd"}) {
    ResolvedRun changed = job(planner, "once");
    const Trace measured = with_slow_second_rank(changed.predicted.trace);
    ReplanState state;
    const std::optional<Replan> answer = replan(changed, measured, nullptr, state);
    ASSERT_TRUE(answer) << planner;
    EXPECT_LT(answer->run.predicted.step_s, answer->before_s);
    EXPECT_GE(answer->run.plan.stages[0].layers.size(), planner == "ftpipehd" ? 7U : 5U);
  }
}

TEST_F(ReplanTest, AChangeThatHasNotPaidIsUndone) {
  const ResolvedRun first = job("pipedream", "online");
  const Trace measured = with_slow_second_rank(first.predicted.trace);
  const ResolvedRun second = replan(first, measured, nullptr, state_).value().run;
  Trace slower = second.predicted.trace;
  slower.step_s = 10 * measured.step_s;
  EXPECT_EQ(replan(second, slower, nullptr, state_).value().run.plan.stages, first.plan.stages);
  EXPECT_FALSE(replan(first, measured, nullptr, state_));
}

TEST_F(ReplanTest, TheLastStepsRepayNoChange) {
  const ResolvedRun run = job("pipedream", "once");
  const Trace measured = with_slow_second_rank(run.predicted.trace);
  state_.horizon_steps = 1;
  EXPECT_FALSE(replan(run, measured, nullptr, state_));
}

// What was measured is what was predicted.
TEST_F(ReplanTest, AGoodPlanStays) {
  const ResolvedRun as_predicted = job("pipedream", "once");
  EXPECT_FALSE(replan(as_predicted, as_predicted.predicted.trace, nullptr, state_));
}

// A device that was idle is not taken for a faster one because all others are slower than
// predicted.
TEST_F(ReplanTest, AnIdleDeviceCountsAsTheOthers) {
  MILLRACE_NEEDS_METHODS();
  ResolvedRun with_idle = job("ftpipehd", "once");
  with_idle.config.parallel.workers = 3;
  with_idle.plan.workers = 3;
  with_idle.cluster = free_cluster(3);
  with_idle.simulated_as.node_of_rank = {0, 0, 0};
  Trace measured = with_idle.predicted.trace;
  for (RankTrace& rank : measured.ranks) {
    rank.compute_s *= 2;
  }
  EXPECT_FALSE(replan(with_idle, measured, nullptr, state_));
}

// Twice as slow everywhere is no reason for another plan.
TEST_F(ReplanTest, ASlowerMachineIsNoReason) {
  MILLRACE_NEEDS_METHODS();
  ResolvedRun slower = job("ftpipehd", "once");
  Trace measured = slower.predicted.trace;
  for (RankTrace& rank : measured.ranks) {
    rank.compute_s *= 2;
  }
  EXPECT_FALSE(replan(slower, measured, nullptr, state_));
}

}  // namespace
}  // namespace millrace
