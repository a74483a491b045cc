// Sessions whose ranks live in several processes (worlds of their own here, joined by real Gloo
// connections) against the same ranks in one process.
#if __has_include(<gloo/context.h>)
#include <ATen/ops/equal.h>
#include <gmock/gmock.h>
#include <unistd.h>

#include <atomic>
#include <filesystem>
#include <mutex>
#include <numeric>

#include "millrace/base/clock.h"
#include "millrace/runtime/checkpoint/checkpoint.h"
#include "millrace/runtime/train/between_processes.h"
#include "tests/comm/joined/joined_testing.h"
#include "tests/runtime/train/train_testing.h"
#include "tests/support/torch/checkpoints.h"
#include "tests/support/torch/tiny.h"

namespace millrace {
namespace {

using testing::plan_of;
using testing::state_of;

TrainConfig config_of(int64_t batch) {
  TrainConfig config = testing::config_of(batch, 0.05);
  config.momentum = 0.9;
  return config;
}

struct Outcome {
  std::map<std::string, at::Tensor> state;
  std::vector<double> losses;
  LossSums evaluated;
  Trace trace;
  std::vector<int64_t> steps;  // by process
};

// Trains and evaluates with `num_processes` sessions at once; what the leading one knows.
Outcome run(const Model& model, const Plan& plan, const TrainConfig& config,
            const testing::TensorData& data, int num_processes, int64_t num_steps,
            const Callback& extra = {}) {
  Worlds worlds = joined_worlds(plan.workers, num_processes, 60);
  const SampleOrder order(data.size(), config.batch, 1);
  Outcome outcome;
  outcome.steps.resize(static_cast<std::size_t>(num_processes));
  const auto errors = run_ranks(num_processes, [&](int process) {
    JoinedWorld& world = *worlds[static_cast<std::size_t>(process)];
    Session session(
        {.model = &model, .world = &world, .plan = plan, .policy = "", .train = config});
    Callback hooks = extra;
    hooks.on_step = [&](const StepEvent& event) {
      EXPECT_EQ(process, 0) << "steps are told where the run is led";
      EXPECT_EQ(event.step - 1, static_cast<int64_t>(outcome.losses.size()));
      outcome.losses.push_back(event.loss_sum);
      extra.on_step(event);
    };
    outcome.steps[static_cast<std::size_t>(process)] =
        session.train(data, order, 0, 0, num_steps, hooks);
    const LossSums evaluated = session.evaluator().evaluate(data, 7);
    std::map<std::string, at::Tensor> state = state_of(session);
    const Trace trace = session.tracer().trace();
    if (process == 0) {
      outcome.state = std::move(state);
      outcome.evaluated = evaluated;
      outcome.trace = trace;
    } else {
      EXPECT_EQ(evaluated.samples, data.size());
      EXPECT_EQ(trace.ranks.size(), world.local_ranks().size()) << "traces go to process 0 alone";
    }
    world.close(30);
  });
  EXPECT_EQ(thrown(errors), "");
  return outcome;
}

Outcome run_alone(const Model& model, const Plan& plan, const TrainConfig& config,
                  const testing::TensorData& data, int64_t num_steps) {
  const SampleOrder order(data.size(), config.batch, 1);
  Outcome outcome;
  Session session({.model = &model, .plan = plan, .policy = "", .train = config});
  session.train(data, order, 0, 0, num_steps, {.on_step = [&](const StepEvent& event) {
                  outcome.losses.push_back(event.loss_sum);
                }});
  outcome.evaluated = session.evaluator().evaluate(data, 7);
  outcome.state = state_of(session);
  return outcome;
}

void expect_same(const Outcome& found, const Outcome& expected, bool bit_for_bit,
                 const std::string& what) {
  ASSERT_EQ(found.losses.size(), expected.losses.size()) << what;
  for (std::size_t i = 0; i < expected.losses.size(); ++i) {
    EXPECT_NEAR(found.losses[i], expected.losses[i], bit_for_bit ? 0 : 1e-9) << what;
  }
  EXPECT_EQ(found.evaluated.samples, expected.evaluated.samples);
  EXPECT_EQ(found.evaluated.correct, expected.evaluated.correct);
  ASSERT_EQ(found.state.size(), expected.state.size()) << what;
  for (const auto& [name, tensor] : expected.state) {
    ASSERT_TRUE(found.state.contains(name)) << what << " " << name;
    const at::Tensor& own = found.state.at(name);
    if (bit_for_bit) {
      EXPECT_TRUE(at::equal(own, tensor)) << what << " " << name;
    } else {
      EXPECT_LE(testing::relative_difference(own, tensor), 1e-9) << what << " " << name;
    }
  }
}

TEST(Processes, EveryLayoutTrainsAsOneProcess) {
  const Model model = testing::mlp4();
  const testing::TensorData data = testing::mlp4_data(60);
  struct Case {
    std::string schedule;
    std::vector<int> stages;
    int replicas;
    int microbatches;
    int processes;
    bool exact;  // at most two summands between processes, so any order gives the same bits
  };
  for (const Case& each :
       {Case{"1f1b", {3, 4}, 1, 4, 2, true}, Case{"1f1b", {7}, 2, 1, 2, true},
        Case{"gpipe", {3, 4}, 2, 2, 2, true}, Case{"1f1b", {3, 4}, 2, 2, 3, false},
        Case{"1f1b", {7}, 4, 1, 4, false}, Case{"pipedream", {2, 2, 3}, 1, 1, 3, true},
        Case{"pipedream", {3, 4}, 2, 1, 2, true}, Case{"zb-h1", {2, 2, 3}, 1, 4, 2, true}}) {
    const Plan plan = plan_of(model, each.stages, each.replicas, each.schedule, each.microbatches);
    const Outcome expected = run_alone(model, plan, config_of(8), data, 7);
    const Outcome found = run(model, plan, config_of(8), data, each.processes, 7);
    const std::string what = each.schedule + " on " + std::to_string(each.processes) + " processes";
    expect_same(found, expected, each.exact, what);
    EXPECT_EQ(static_cast<int>(found.trace.ranks.size()), plan.workers);
    EXPECT_EQ(found.trace.num_steps, 7);
    for (const int64_t steps : found.steps) {
      EXPECT_EQ(steps, 7);
    }
  }
}

// Two replicas, so buckets cannot change a sum's rounding. The last batch has one sample, which
// leaves a replica without a backward pass.
TEST(Processes, BucketsGiveTheBitsOfOneAllReduce) {
  const Model model = testing::mlp4();
  const testing::TensorData data = testing::mlp4_data(25);
  for (const auto& [schedule, microbatches, recompute] :
       {std::tuple("1f1b", 2, Recompute::kNothing),
        {"gpipe", 2, Recompute::kLayer},
        {"zb-h1", 4, Recompute::kStage},
        {"pipedream", 1, Recompute::kNothing}}) {
    Plan plan = plan_of(model, {3, 4}, 2, schedule, microbatches);
    plan.recompute = recompute;
    TrainConfig config = config_of(8);
    if (plan.schedule != "pipedream") {
      config.clip_norm = 0.05;
    }
    const Outcome expected = run_alone(model, plan, config, data, 4);
    plan.bucket_bytes = 1000;
    const Outcome found = run(model, plan, config, data, 4, 4);
    expect_same(found, expected, true, schedule);
    EXPECT_GE(found.trace.ranks.at(0).beside.size(), 4U) << schedule;
  }
}

// Every process knows its own, and all of them all.
TEST(Processes, FirstStepsAreGathered) {
  const Model model = testing::mlp4();
  const testing::TensorData data = testing::mlp4_data(8 * 22);
  const Plan plan = plan_of(model, {3, 4}, 1, "1f1b", 2);
  Worlds worlds = joined_worlds(plan.workers, 2, 60);
  const SampleOrder order(data.size(), 8, 1);
  const auto errors = run_ranks(2, [&](int process) {
    JoinedWorld& world = *worlds[static_cast<std::size_t>(process)];
    Session session(
        {.model = &model, .world = &world, .plan = plan, .policy = "", .train = config_of(8)});
    session.train(data, order, 0, 0, 10, {});
    EXPECT_FALSE(session.tracer().recent_steps());
    EXPECT_FALSE(session.tracer().all_recent_steps());
    session.train(data, order, 0, 10, 12, {});
    const Trace own = session.tracer().recent_steps().value();
    ASSERT_EQ(own.ranks.size(), 1U);
    EXPECT_EQ(own.ranks[0].rank, process);
    EXPECT_EQ(own.step_s > 0, process == 0) << "of the first stage";
    const Trace all = session.tracer().all_recent_steps().value();
    ASSERT_EQ(all.ranks.size(), 2U);
    EXPECT_EQ(all.ranks[static_cast<std::size_t>(process)], own.ranks[0]);
    EXPECT_GT(all.ranks[0].compute_s, 0);
    EXPECT_GT(all.ranks[1].compute_s, 0);
    EXPECT_GT(all.step_s, 0);
    world.close(30);
  });
  EXPECT_EQ(thrown(errors), "");
}

TEST(Processes, TheGradientIsClippedByTheNormOverAllProcesses) {
  const Model model = testing::mlp4();
  const testing::TensorData data = testing::mlp4_data(60);
  TrainConfig config = config_of(8);
  config.clip_norm = 0.05;
  const Plan plan = plan_of(model, {3, 4}, 1, "1f1b", 2);
  std::vector<double> norms;
  Callback hooks;
  hooks.on_step = [&](const StepEvent& event) { norms.push_back(event.gradient_norm.value()); };
  expect_same(run(model, plan, config, data, 2, 7, hooks), run_alone(model, plan, config, data, 7),
              true, "clipped");
  EXPECT_EQ(norms.size(), 7U);
}

// Any process may ask; all do the same steps, and what is left equals a run of that length.
// Trains steps of the first epoch in two processes, from the checkpoint at `from` if it is there,
// in segments that end at `ends`, and saves to `to` if that is not empty. The leading one's state.
std::map<std::string, at::Tensor> run_segments(const Model& model, const Plan& plan,
                                               const testing::TensorData& data, int64_t first_step,
                                               const std::vector<int64_t>& ends,
                                               const std::string& from, const std::string& to) {
  Worlds worlds = joined_worlds(plan.workers, 2, 60);
  const TrainConfig config = config_of(6);
  const SampleOrder order(data.size(), config.batch, 1);
  std::map<std::string, at::Tensor> found;
  const auto errors = run_ranks(2, [&](int process) {
    JoinedWorld& world = *worlds[static_cast<std::size_t>(process)];
    Session session(
        {.model = &model, .world = &world, .plan = plan, .policy = "", .train = config});
    if (!from.empty()) {
      EXPECT_TRUE(load_checkpoint(from, session));
    }
    int64_t step = first_step;
    for (const int64_t end : ends) {
      session.train(data, order, 0, step, end - step, {});
      step = end;
    }
    const std::vector<NamedTensor> state = session.state().gather();
    const std::vector<NamedTensor> replicas = all_gather(world, session.replicas().save().tensors);
    if (process == 0) {
      for (const std::vector<NamedTensor>* tensors : {&state, &replicas}) {
        for (const NamedTensor& tensor : *tensors) {
          found[tensor.name] = tensor.tensor.clone();
        }
      }
    }
    if (!to.empty()) {
      CheckpointManifest manifest;
      manifest.batch = config.batch;
      save_session(session, model, config, to, manifest);
    }
    world.close(30);
  });
  EXPECT_EQ(thrown(errors), "");
  return found;
}

TEST(Processes, AResumedRunTakesUpWhatEachReplicaHad) {
  const Model model = testing::mlp4();
  const testing::TensorData data = testing::mlp4_data(120);
  const std::string dir = (std::filesystem::temp_directory_path() /
                           ("millrace-processes-" + std::to_string(::getpid())))
                              .string();
  for (const char* rule : {"decentralized", "slim", "server-sync"}) {
    Plan plan = plan_of(model, {7}, 4, "1f1b");
    plan.rule = rule;
    const auto whole = run_segments(model, plan, data, 0, {7, 15}, "", "");
    run_segments(model, plan, data, 0, {7}, "", dir);
    const auto resumed = run_segments(model, plan, data, 7, {15}, dir, "");
    ASSERT_EQ(resumed.size(), whole.size()) << rule;
    EXPECT_TRUE(whole.contains("stage0.replica3.part0/velocity")) << rule << ", of process 1";
    for (const auto& [name, tensor] : whole) {
      EXPECT_TRUE(at::equal(resumed.at(name), tensor)) << rule << " " << name;
    }
    std::filesystem::remove_all(dir);
  }
}

TEST(Processes, ReplicasThatStartFromOtherWeightsAreRejected) {
  const Model model = testing::mlp4();
  const Plan plan = plan_of(model, {7}, 2, "1f1b");
  Worlds worlds = joined_worlds(2, 2, 60);
  const auto errors = run_ranks(2, [&](int process) {
    JoinedWorld& world = *worlds[static_cast<std::size_t>(process)];
    Session session(
        {.model = &model, .world = &world, .plan = plan, .policy = "", .train = config_of(6)});
    EXPECT_NO_THROW(check_equal_weights(session, plan));
    session.ranks().held(0, process).versions.newest()[0].add_(process);
    check_equal_weights(session, plan);
  });
  for (const auto& error : errors) {
    ASSERT_TRUE(error.has_value());
    EXPECT_TRUE(
        error->message().starts_with("process 1 starts from other values of linear1.weight"))
        << error->what();
  }
}

TEST(Processes, AStopThatAnyAsksForDrainsAll) {
  const Model model = testing::mlp4();
  const testing::TensorData data = testing::mlp4_data(400);
  for (const std::string schedule : {"pipedream", "1f1b"}) {
    const Plan plan = plan_of(model, {2, 2, 3}, 1, schedule);
    std::atomic<int64_t> reported{0};
    Callback hooks;
    hooks.on_step = [&](const StepEvent&) { ++reported; };
    hooks.stop_requested = [&] { return reported >= 5; };  // seen by all three, at unlike moments
    const Outcome found = run(model, plan, config_of(4), data, 3, 100, hooks);
    EXPECT_GE(found.steps[0], 5);
    EXPECT_EQ(found.steps[1], found.steps[0]);
    EXPECT_EQ(found.steps[2], found.steps[0]);
    EXPECT_EQ(static_cast<int64_t>(found.losses.size()), found.steps[0]);
    expect_same(found, run_alone(model, plan, config_of(4), data, found.steps[0]), true, schedule);
  }
}

TEST(Processes, AFailureInOneEndsAllWithItsCause) {
  const Model model = testing::mlp4();
  const testing::TensorData data = testing::mlp4_data(400);
  const Plan plan = plan_of(model, {3, 4}, 1, "1f1b", 2);
  const SampleOrder order(400, 8, 1);
  Worlds worlds = joined_worlds(2, 2, 60);
  const double start_s = monotonic_s();
  const auto errors = run_ranks(2, [&](int process) {
    SessionSetup setup{.model = &model,
                       .world = worlds[static_cast<std::size_t>(process)].get(),
                       .plan = plan,
                       .policy = "",
                       .train = config_of(8)};
    if (process == 1) {
      setup.before_action = [count = 0](int, const Action&) mutable {
        if (++count == 40) {
          throw Error(ErrorCode::kOutOfMemory, "no room here");
        }
      };
    }
    Session session(setup);
    session.train(data, order, 0, 0, 50, {});
  });
  for (const auto& error : errors) {
    ASSERT_TRUE(error.has_value());
    EXPECT_THAT(error->what(), ::testing::HasSubstr("no room here"));
  }
  EXPECT_EQ(errors[1]->code(), ErrorCode::kOutOfMemory);
  EXPECT_EQ(errors[1]->rank(), 1);
  EXPECT_LT(monotonic_s() - start_s, 30);
  close_all(worlds, 1);
}

}  // namespace
}  // namespace millrace
#endif
