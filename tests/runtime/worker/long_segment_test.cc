// What the runtime keeps per step is bounded, and a repeated steady state behaves as the full
// lists.
#include <ATen/ops/equal.h>
#include <gtest/gtest.h>

#include <atomic>
#include <thread>

#include "millrace/planning/schedule/lower.h"
#include "millrace/planning/schedule/registry.h"
#include "millrace/runtime/worker/board.h"
#include "millrace/runtime/worker/dealer.h"
#include "millrace/runtime/worker/feed/stream_feed.h"
#include "millrace/runtime/worker/loader.h"
#include "millrace/runtime/worker/versions.h"
#include "millrace/tools/verify/replay_oracle.h"
#include "tests/runtime/train/train_testing.h"
#include "tests/support/torch/tiny.h"

namespace millrace {
namespace {

using testing::config_of;
using testing::plan_of;

struct Layout {
  std::string schedule;
  std::string policy;
  std::vector<int> replicas;  // by stage
  int microbatches = 1;
};

const std::vector<Layout> kLayouts = {{"pipedream", "stash", {1, 1, 1}},
                                      {"pipedream", "vertical_sync", {1, 1, 1}},
                                      {"pipedream", "latest", {1, 1, 1}},
                                      {"pipedream", "stash", {3, 1, 2}},
                                      {"pipedream-2bw", "", {2, 2, 2}, 2},
                                      {"timeprest", "", {1, 1, 1}, 2},
                                      {"i-timeprest", "blend", {1, 1, 1}, 2},
                                      {"pipedream", "aggregate", {2, 1, 1}},
                                      {"pipedream", "vertical_aggregate", {1, 1, 1}}};

Plan three_stages(const Model& model, const Layout& layout) {
  Plan plan = plan_of(model, {2, 2, 3}, 1, layout.schedule, layout.microbatches);
  plan.workers = 0;
  for (std::size_t stage = 0; stage < plan.stages.size(); ++stage) {
    plan.stages[stage].ranks.clear();
    for (int replica = 0; replica < layout.replicas[stage]; ++replica) {
      plan.stages[stage].ranks.push_back(plan.workers++);
    }
  }
  return plan;
}

Schedule schedule_of(const Plan& plan, const Layout& layout) {
  return make_schedule(plan.schedule, schedule_config(plan), layout.policy);
}

constexpr int64_t kSteps = 71;  // long enough for every layout to repeat

// At each STEP of `actions`: which buffer is written, numbered by first use.
std::vector<std::size_t> buffers_written(const ActionList& actions, WeightVersions& versions) {
  std::vector<const void*> known;
  std::vector<std::size_t> written;
  for (const Action& action : actions) {
    if (is_compute(action.kind)) {
      versions.read(action.version);
    } else if (action.kind == ActionKind::kStep) {
      const void* buffer = versions.buffer_for(action.version).data_ptr();
      versions.made(action.version);
      written.push_back(static_cast<std::size_t>(std::ranges::find(known, buffer) - known.begin()));
      if (written.back() == known.size()) {
        known.push_back(buffer);
      }
    }
  }
  return written;
}

std::vector<int64_t> parts_of(const LoadOrder& order) {
  std::vector<int64_t> parts;
  while (const std::optional<int64_t> part = order.at(std::ssize(parts))) {
    parts.push_back(*part);
  }
  return parts;
}

TEST(LongSegment, KeepsTheSameWeightVersionsAndLoadsTheSameParts) {
  const Model model = testing::mlp4();
  const Stage layers(model, 0, 1);
  for (const Layout& layout : kLayouts) {
    SCOPED_TRACE(layout.schedule + " " + layout.policy);
    const Plan plan = three_stages(model, layout);
    const Schedule schedule = schedule_of(plan, layout);
    const LoweredSegment segment = lower_segment(schedule, plan, kSteps, chain_links(3));
    ASSERT_GT(segment.steady.microbatches.repeats, 0);
    const LoweredSchedule full = lower(schedule, plan, kSteps);
    for (int rank = 0; rank < plan.workers; ++rank) {
      const auto r = static_cast<std::size_t>(rank);
      const int stage = full.rank_stages[r].front();
      WeightVersions expected(layers, layers.new_flat());
      expected.start(full.ranks[r], stage, {});
      WeightVersions found(layers, layers.new_flat());
      found.start(segment.lowered.ranks[r], stage,
                  segment.steady.versions[static_cast<std::size_t>(stage)]);
      EXPECT_EQ(buffers_written(full.ranks[r], found), buffers_written(full.ranks[r], expected));

      const std::vector<bool> loads(3, true);
      EXPECT_EQ(parts_of(load_order(segment, rank, kSteps, loads, true)),
                parts_of(load_order({full, plain_steady_state(full)}, rank, kSteps, loads, true)));
    }
  }
}

// The reference works through the fully unrolled schedule and shares no code with lowering.
TEST(LongSegment, TrainsBitForBitAsTheUnrolledSchedule) {
  const Model model = testing::mlp4();
  const int64_t samples = 4 * kSteps - 1;
  const testing::TensorData data = testing::mlp4_data(samples);
  const SampleOrder order(samples, 4, 1);
  const std::vector<int64_t> indices = order.epoch(0);
  const TrainConfig config = config_of(4, 0.01);
  const MethodOptions options = {{"aggregate_every", 5}};
  for (const Layout& layout : kLayouts) {
    SCOPED_TRACE(layout.schedule + " " + layout.policy);
    const Plan plan = three_stages(model, layout);
    Session session({.model = &model,
                     .plan = plan,
                     .policy = layout.policy,
                     .policy_options = options,
                     .train = config});
    ASSERT_EQ(session.train(data, order, 0, 0, kSteps, {}), kSteps);

    const Schedule schedule = schedule_of(plan, layout);
    ReplayOracle oracle(model, plan, schedule, kSteps, schedule.policy, options, config);
    StepFacts last;
    for (int64_t step = 0; step < kSteps; ++step) {
      last = oracle.step(data, &indices[static_cast<std::size_t>(order.step_begin(step))],
                         order.step_size(step), step);
    }
    for (int stage = 0; stage < 3; ++stage) {
      HeldStage& held = session.ranks().held(stage);
      EXPECT_TRUE(at::equal(held.versions.newest_views().front().front(),
                            last.stages.at(stage).weights.front()));
    }
  }
}

// Slow enough for the loader to prefetch.
class SlowData final : public Dataset {
 public:
  int64_t size() const override { return data_.size(); }
  TensorSpec input() const override { return data_.input(); }
  TensorSpec target() const override { return data_.target(); }
  int64_t num_classes() const override { return 0; }
  Batch get(const int64_t* indices, int64_t count, at::ScalarType dtype) const override {
    std::this_thread::sleep_for(std::chrono::microseconds(200));
    return data_.get(indices, count, dtype);
  }

 private:
  testing::TensorData data_ = testing::mlp4_data(4000);
};

TEST(LongSegment, AStopWithRecomputationGivesTheWeightsOfAShorterSegment) {
  const Model model = testing::mlp4();
  const SlowData data;
  const SampleOrder order(data.size(), 1, 1);
  Plan plan = plan_of(model, {2, 2, 3}, 1, "pipedream");
  plan.recompute = Recompute::kStage;
  const SessionSetup setup{
      .model = &model, .plan = plan, .policy = "", .train = config_of(1, 0.01)};
  Session stopped(setup);
  std::atomic<bool> stop = false;
  Callback callback;
  callback.on_step = [&stop](const StepEvent& event) { stop = event.step >= 40; };
  callback.stop_requested = [&stop] { return stop.load(); };
  const int64_t steps = stopped.train(data, order, 0, 0, 4000, callback);
  ASSERT_LT(steps, 4000);

  Session shorter(setup);
  shorter.train(data, order, 0, 0, steps, {});
  for (int stage = 0; stage < 3; ++stage) {
    EXPECT_TRUE(at::equal(stopped.ranks().held(stage).versions.newest(),
                          shorter.ranks().held(stage).versions.newest()));
  }
}

TEST(LongSegment, AStreamOfUnknownLengthRunsInOneSegmentAndOldStepsAreForgotten) {
  const Model model = testing::mlp4();
  const testing::TensorData data = testing::mlp4_data(2 * kSteps);
  const SampleOrder order(data.size(), 2, 1);
  const std::vector<int64_t> indices = order.epoch(0);
  std::vector<StepInput> inputs;
  for (std::size_t first = 0; first < indices.size(); first += 2) {
    inputs.push_back({data.get(&indices[first], 2, at::kDouble)});
  }
  const TrainConfig config = config_of(2, 0.01);
  for (const Layout& layout : {kLayouts[0], kLayouts[3], Layout{"1f1b", "", {1, 1, 1}, 2}}) {
    const SessionSetup setup{
        .model = &model, .plan = three_stages(model, layout), .policy = "", .train = config};
    Session streamed(setup);
    BatchList stream(inputs);
    StreamFeed feed(stream, model);
    Callback callback;
    callback.on_step = [&feed](const StepEvent& event) {
      if (event.step == kSteps) {
        EXPECT_THROW(feed.step_samples(0), std::out_of_range);
      }
    };
    EXPECT_EQ(streamed.train(feed, {}, int64_t{1} << 40, LrSchedule(config, kSteps), callback),
              kSteps);
    EXPECT_EQ(feed.load(1), 0);

    Session indexed(setup);
    indexed.train(data, order, 0, 0, kSteps, {});
    for (int stage = 0; stage < 3; ++stage) {
      EXPECT_TRUE(at::equal(streamed.ranks().held(stage).versions.newest(),
                            indexed.ranks().held(stage).versions.newest()));
    }
  }
}

TEST(LongSegment, TheDealerKeepsOnlyTheLatestTurns) {
  Dealer dealer(1000, 2);
  for (int64_t turn = 0; turn < 1000; ++turn) {
    ASSERT_EQ(dealer.part(1, turn).value().step, turn / 2);
    ASSERT_EQ(dealer.part(1, std::max<int64_t>(turn - 2, 0)).value().step,
              std::max<int64_t>(turn - 2, 0) / 2);
  }
  EXPECT_EQ(dealer.part(0, 0).value().step, 500);
  EXPECT_THROW(dealer.part(1, 0), Error);
}

TEST(LongSegment, ARankThatWaitsForAStalledReaderGoesOn) {
  StepBoard board([](int64_t /*step*/) { return 1; }, 1);
  for (int64_t step = 0; step <= StepBoard::kMostUnread; ++step) {
    board.report(step, 0, {.samples = 1});
    board.wait_for_reader();
  }
  for (int64_t step = 0; step <= StepBoard::kMostUnread; ++step) {
    ASSERT_EQ(board.next(0).value().step, step);
  }
}

}  // namespace
}  // namespace millrace
