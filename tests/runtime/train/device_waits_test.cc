// On a device, a rank's host waits once per step. The mock checks that events order the rest.
#include <ATen/ops/ones.h>
#include <c10/core/StreamGuard.h>
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <exception>
#include <limits>
#include <map>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "millrace/runtime/train/session.h"
#include "millrace/runtime/worker/feed/queued_batch.h"
#include "tests/base/caught.h"
#include "tests/runtime/train/train_testing.h"
#include "tests/support/test_device.h"
#include "tests/support/torch/tiny.h"

namespace millrace {
namespace {

using ::testing::HasSubstr;
using testing::plan_of;

class DeviceWaits : public ::testing::Test {
 protected:
  using Ignored = testing::IgnoredDeviceCalls;

  DeviceWaits() { config_.device = testing::test_device().str(); }

  std::unique_ptr<Session> start(const Plan& plan) const {
    auto session = std::make_unique<Session>(SessionSetup{
        .model = &model_, .plan = plan, .policy = "", .train = config_, .recovers = recovers_});
    session->set_options({.pauses = pauses_});
    return session;
  }

  testing::DeviceCounts train(Session& session, int64_t first_step, int64_t num_steps) const {
    testing::take_device_counts();
    EXPECT_EQ(session.train(data_, order_, 0, first_step, num_steps, {}), num_steps);
    return testing::take_device_counts();
  }

  void expect_one_wait(const Plan& plan, const std::string& what) const {
    const std::unique_ptr<Session> session = start(plan);
    train(*session, 0, 1);
    for (const int steps : {1, 5}) {
      const testing::DeviceCounts counts = train(*session, 0, steps);
      EXPECT_LE(counts.host_waits, steps * plan.workers)
          << what << ": " << ::testing::PrintToString(counts.waits);
      EXPECT_FALSE(counts.waits.contains("copy")) << what;
    }
  }

  void use_float32(Precision precision) {
    model_.input.dtype = model_.target.dtype = at::kFloat;
    config_.dtype = "float32";
    config_.precision = precision;
  }

  // Every batch has an infinite loss.
  static testing::TensorData diverging_data() {
    return {at::zeros({72, 8}, at::kDouble),
            at::zeros({72, 4}, at::kDouble).fill_(std::numeric_limits<double>::infinity())};
  }

  Model model_ = testing::mlp4();
  const testing::TensorData data_ = testing::mlp4_data(72);
  const SampleOrder order_{72, 12, 1};
  const Plan single_ = plan_of(model_, {7}, 1, "gpipe", 3);
  const Plan pipeline_ = plan_of(model_, {4, 3}, 1, "1f1b", 3);
  const Plan hybrid_ = plan_of(model_, {4, 3}, 2, "1f1b", 2);
  TrainConfig config_ = testing::config_of(12, 0.05);
  bool recovers_ = false;
  bool pauses_ = false;
};

TEST_F(DeviceWaits, EveryLayoutWaitsOncePerStep) {
  config_.device = at::Device(testing::test_device().type()).str();  // both devices
  config_.optimizer = "adamw";
  expect_one_wait(single_, "one rank");
  expect_one_wait(hybrid_, "a pipeline of replicas");
  expect_one_wait(plan_of(model_, {4, 3}, 1, "pipedream"), "no flush");
  Plan recomputed = pipeline_;
  recomputed.recompute = Recompute::kStage;
  expect_one_wait(recomputed, "recomputed");
  const Plan replicas = plan_of(model_, {7}, 2, "1f1b", 2);
  Plan bucketed = replicas;
  bucketed.bucket_bytes = 1024;
  expect_one_wait(bucketed, "buckets");
  Plan split = replicas;
  split.split_parts = 2;
  expect_one_wait(split, "split layers");
  for (const Shard shard : {Shard::kZero1, Shard::kZero2, Shard::kZero3}) {
    Plan sharded = replicas;
    sharded.shard = shard;
    expect_one_wait(sharded, "sharded");
  }
}

TEST_F(DeviceWaits, DecisionsOfTheHostShareThatWait) {
  pauses_ = true;
  expect_one_wait(hybrid_, "pauses");
  config_.optimizer = "rmsprop";
  expect_one_wait(hybrid_, "no fused kernel");
  recovers_ = true;
  expect_one_wait(hybrid_, "votes");
  config_.clip_norm = 0.5;
  expect_one_wait(hybrid_, "clipping");
  use_float32(Precision::kFp16);
  expect_one_wait(hybrid_, "loss scaling");
}

TEST_F(DeviceWaits, TrainingFailsWithoutItsEventsOrItsHostWait) {
  const auto failure_without = [&](Ignored::Kind kind) -> std::string {
    const std::unique_ptr<Session> session = start(pipeline_);
    const Ignored ignored(kind);
    try {
      train(*session, 0, 2);
    } catch (const std::exception& error) {
      return error.what();
    }
    return "";
  };
  EXPECT_EQ(failure_without(Ignored::Kind::kNothing), "");
  EXPECT_THAT(failure_without(Ignored::Kind::kStreamWaits), HasSubstr("stream race"));
  // A download that is read too early holds NaN.
  EXPECT_THAT(failure_without(Ignored::Kind::kHostWaits), HasSubstr("is NaN"));
}

// A rank's stream reads a batch, and the caller's stream then frees it and allocates again.
void pass_queued_batch(testing::IgnoredDeviceCalls::Kind kind) {
  const at::Device device = testing::test_device();
  const testing::IgnoredDeviceCalls ignored(kind);
  const c10::StreamGuard caller(background_stream(device));
  {
    const QueuedBatch batch(Batch{at::ones({4}), at::ones({4}, device)});
    const c10::StreamGuard rank(background_stream(device));
    batch.acquire().target.sum();
  }
  at::ones({4}, device);
}

TEST_F(DeviceWaits, AQueuedBatchNeedsItsEventAndItsRecordButNoHostWait) {
  using Kind = testing::IgnoredDeviceCalls::Kind;
  testing::take_device_counts();
  pass_queued_batch(Kind::kNothing);
  EXPECT_EQ(testing::take_device_counts().host_waits, 0);
  EXPECT_THROW(pass_queued_batch(Kind::kStreamWaits), c10::Error);
  EXPECT_THROW(pass_queued_batch(Kind::kRecordOnStream), c10::Error);
}

TEST_F(DeviceWaits, ReadingAStageWaitsForTheLastUpdate) {
  const auto weights_on = [&](const std::string& device) {
    config_.device = device;
    const std::unique_ptr<Session> session = start(single_);
    train(*session, 0, 1);
    return session->ranks().held(0).versions.newest().cpu().clone();
  };
  EXPECT_LE(testing::max_difference(weights_on(testing::test_device().str()), weights_on("cpu")),
            1e-12);
}

TEST_F(DeviceWaits, LateLossesBelongToTheirSteps) {
  const auto losses_on = [&](const std::string& device) {
    config_.device = device;
    std::map<int64_t, double> losses;
    Callback callback;
    callback.on_step = [&losses](const StepEvent& event) { losses[event.step] = event.loss; };
    start(hybrid_)->train(data_, order_, 0, 0, 4, callback);
    return losses;
  };
  const std::map<int64_t, double> found = losses_on(testing::test_device().str());
  ASSERT_EQ(found.size(), 4U);
  for (const auto& [step, loss] : losses_on("cpu")) {
    EXPECT_NEAR(found.at(step), loss, 1e-12) << step;  // float64, summed in another order
  }
}

class ChangedWeights final : public UpdateObserver {
 public:
  void before_update(int /*stage*/, int /*replica*/, int64_t /*step*/,
                     const at::Tensor& /*gradient_sum*/, double /*samples*/,
                     const at::Tensor& before) override {
    before_ = before;
  }
  void after_update(int /*stage*/, int /*replica*/, int64_t /*step*/,
                    const at::Tensor& after) override {
    by_update.push_back(!after.equal(before_));
  }

  std::vector<bool> by_update;

 private:
  at::Tensor before_;
};

TEST_F(DeviceWaits, UpdatesQueuedAfterDivergenceChangeNothing) {
  ChangedWeights changed;
  const Error error =
      caught([&] { start(single_)->train(diverging_data(), order_, 0, 0, 4, {}, &changed); });
  EXPECT_THAT(error.message(), HasSubstr("is NaN or infinite at step 1:"));
  EXPECT_EQ(error.rank(), 0);
  EXPECT_EQ(changed.by_update, std::vector<bool>(2, false));
}

TEST_F(DeviceWaits, ASessionRecoversFromALossThatItReadsLate) {
  recovers_ = true;
  const std::unique_ptr<Session> session = start(hybrid_);
  EXPECT_EQ(session->train(diverging_data(), order_, 0, 0, 4, {}), 0);
  const std::optional<Error> failure = session->take_failure();
  ASSERT_TRUE(failure.has_value());
  EXPECT_EQ(failure->code(), ErrorCode::kDiverged);
  train(*session, 0, 2);
  const std::unique_ptr<Session> unbroken = start(hybrid_);
  train(*unbroken, 0, 2);
  const std::map<std::string, at::Tensor> state = testing::state_of(*session);
  for (const auto& [name, tensor] : testing::state_of(*unbroken)) {
    EXPECT_TRUE(state.at(name).equal(tensor)) << name;
  }
}

TEST_F(DeviceWaits, TheTraceHasEveryActionInOrder) {
  const auto trace_on = [&](const std::string& device) {
    config_.device = device;
    const std::unique_ptr<Session> session = start(pipeline_);
    train(*session, 0, 2);
    train(*session, 2, 1);
    return session->tracer().trace();
  };
  const Trace found = trace_on(testing::test_device().str());
  const Trace expected = trace_on("cpu");
  EXPECT_EQ(found.num_steps, 3);
  for (std::size_t r = 0; r < expected.ranks.size(); ++r) {
    const std::vector<TraceEvent>& events = found.ranks.at(r).events;
    ASSERT_EQ(events.size(), expected.ranks[r].events.size());
    double end_s = 0;
    for (std::size_t i = 0; i < events.size(); ++i) {
      EXPECT_EQ(to_string(events[i].action), to_string(expected.ranks[r].events[i].action));
      EXPECT_LE(end_s, events[i].start_s);
      EXPECT_LE(events[i].start_s, events[i].end_s);
      end_s = events[i].end_s;
    }
    EXPECT_GT(found.ranks[r].compute_s, 0);
  }
}

TEST_F(DeviceWaits, WeightsAreCastOncePerVersion) {
  use_float32(Precision::kBf16);
  config_.on_nonfinite = "continue";
  const auto copies = [&](int microbatches) {
    return train(*start(plan_of(model_, {7}, 1, "gpipe", microbatches)), 0, 1)
        .calls.at("aten::copy_");
  };
  // The copies that a second microbatch does not repeat: four weights and four biases.
  EXPECT_EQ(2 * copies(1) - copies(2), 8);

  // No cast outlives a segment, so single steps cannot use a stale one.
  const std::unique_ptr<Session> whole = start(single_);
  const std::unique_ptr<Session> stepwise = start(single_);
  train(*whole, 0, 3);
  for (int64_t step = 0; step < 3; ++step) {
    train(*stepwise, step, 1);
  }
  const std::map<std::string, at::Tensor> state = testing::state_of(*whole);
  for (const auto& [name, tensor] : testing::state_of(*stepwise)) {
    EXPECT_TRUE(state.at(name).equal(tensor)) << name;
  }
}

}  // namespace
}  // namespace millrace
