// Dynamic load balancing between processes: worlds of their own here, joined by Gloo.
#if __has_include(<gloo/context.h>)
#include <gmock/gmock.h>

#include <atomic>
#include <chrono>
#include <functional>
#include <future>
#include <memory>
#include <string>
#include <utility>
#include <vector>

#include "millrace/comm/inproc/inproc.h"
#include "millrace/runtime/train/remote_dealer.h"
#include "tests/base/caught.h"
#include "tests/comm/joined/joined_testing.h"
#include "tests/runtime/train/train_testing.h"
#include "tests/support/torch/tiny.h"

namespace millrace {
namespace {

constexpr int64_t kDealtBatch = 8;
constexpr int64_t kDealtSteps = 8;

struct DealtRun {
  Plan plan;
  double lr = 0;
  int processes = 1;
  bool on_demand = true;
  std::function<void(int, const Action&)> before_action{};
  std::vector<int64_t> segments{kDealtSteps};  // the steps of each
  int64_t stop_after = -1;                     // reported steps
};

struct DealtOutcome {
  std::vector<StepEvent> events;
  std::vector<int64_t> steps;  // by process
};

DealtOutcome train_dealt(const Model& model, const DealtRun& run) {
  const testing::TensorData data = testing::mlp4_data(kDealtBatch * kDealtSteps - 3);
  const SampleOrder order(data.size(), kDealtBatch, 1);
  DealtOutcome outcome{.events = {}, .steps = std::vector<int64_t>(run.processes)};
  std::atomic<int64_t> reported{0};
  Callback hooks;
  hooks.on_step = [&](const StepEvent& event) {
    outcome.events.push_back(event);
    ++reported;
  };
  hooks.stop_requested = [&] { return run.stop_after >= 0 && reported >= run.stop_after; };
  Worlds worlds = run.processes > 1 ? joined_worlds(run.plan.workers, run.processes, 60) : Worlds();
  const auto errors = run_ranks(run.processes, [&](int process) {
    const auto p = static_cast<std::size_t>(process);
    SessionSetup setup{.model = &model,
                       .world = worlds.empty() ? nullptr : worlds[p].get(),
                       .plan = run.plan,
                       .policy = "",
                       .train = testing::config_of(kDealtBatch, run.lr)};
    setup.on_demand = run.on_demand;
    setup.before_action = run.before_action;
    Session session(setup);
    for (const int64_t steps : run.segments) {
      outcome.steps[p] += session.train(data, order, 0, outcome.steps[p], steps, hooks);
    }
    EXPECT_FALSE(session.tracer().trace().ranks.empty());
    if (!worlds.empty()) {
      worlds[p]->close(30);
    }
  });
  EXPECT_EQ(thrown(errors), "");
  return outcome;
}

// Compares with fixed shares in one process. At a learning rate of 0, a step's loss depends only on
// its samples, under any rule.
void expect_losses_of_fixed_shares(const Model& model, const DealtRun& run,
                                   const DealtOutcome& found) {
  const DealtOutcome fixed =
      train_dealt(model, {.plan = run.plan, .lr = run.lr, .on_demand = false});
  EXPECT_THAT(found.steps, ::testing::Each(std::ssize(found.events)));
  for (std::size_t i = 0; i < found.events.size(); ++i) {
    EXPECT_EQ(found.events[i].samples, fixed.events.at(i).samples) << i;
    EXPECT_NEAR(found.events[i].loss_sum, fixed.events.at(i).loss_sum, 1e-9) << i;
  }
}

Plan dealt_plan(const Model& model, const std::vector<int>& stages, const std::string& rule) {
  Plan plan = testing::plan_of(model, stages, 2, "1f1b");
  plan.rule = rule;
  return plan;
}

// The two stages of a replica are in different processes, and must get the same samples.
TEST(LoadBalancing, BspTrainsAsWithFixedShares) {
  const Model model = testing::mlp4();
  const DealtRun run{
      .plan = dealt_plan(model, {3, 4}, "bsp"), .lr = 0.05, .processes = 4, .segments = {3, 5}};
  const DealtOutcome found = train_dealt(model, run);
  EXPECT_EQ(std::ssize(found.events), kDealtSteps);
  expect_losses_of_fixed_shares(model, run, found);
}

// The slow replica waits in its first forward pass, if it gets one, until the other has begun all
// the remaining shares. With fixed shares that would never happen.
TEST(LoadBalancing, AFastProcessTakesTheSharesOfASlowOne) {
  const Model model = testing::mlp4();
  for (const int slow : {0, 1}) {
    std::promise<void> taken;
    const std::future<void> all_taken = taken.get_future();
    std::atomic<int64_t> fast_passes{0};
    DealtRun run{.plan = dealt_plan(model, {7}, "server-async"), .processes = 2};
    run.before_action = [&](int rank, const Action& action) {
      if (action.kind != ActionKind::kForward) {
        return;
      }
      if (rank == slow) {
        EXPECT_EQ(all_taken.wait_for(std::chrono::seconds(30)), std::future_status::ready);
      } else if (++fast_passes == 2 * kDealtSteps - 1) {
        taken.set_value();
      }
    };
    const DealtOutcome found = train_dealt(model, run);
    EXPECT_GE(fast_passes.load(), 2 * kDealtSteps - 1);
    EXPECT_EQ(std::ssize(found.events), kDealtSteps);
    expect_losses_of_fixed_shares(model, run, found);
  }
}

TEST(LoadBalancing, AStopLeavesWholeSteps) {
  const Model model = testing::mlp4();
  const DealtRun run{
      .plan = dealt_plan(model, {3, 4}, "server-async"), .processes = 4, .stop_after = 1};
  const DealtOutcome found = train_dealt(model, run);
  EXPECT_FALSE(found.events.empty());
  expect_losses_of_fixed_shares(model, run, found);
}

TEST(LoadBalancing, AnUnansweredRequestEndsAtItsDeadlineOrAnAbort) {
  InprocWorld world(1, 60);
  const RemoteDealer::Ask unanswered = [](int64_t, int, int64_t) {};
  const Error late = caught([&] { RemoteDealer(world, 0.01, unanswered).part(1, 0); });
  EXPECT_EQ(late.code(), ErrorCode::kTimeout);
  EXPECT_THAT(late.what(), ::testing::HasSubstr("did not assign samples to replica 1"));
  world.abort(Error(ErrorCode::kOutOfMemory, "no room here"));
  const Error lost = caught([&] { RemoteDealer(world, 60, unanswered).part(1, 0); });
  EXPECT_EQ(lost.code(), ErrorCode::kPeerLost);
  EXPECT_THAT(lost.what(), ::testing::HasSubstr("no room here"));
}

}  // namespace
}  // namespace millrace
#endif
