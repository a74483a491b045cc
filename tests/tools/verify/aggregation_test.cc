// Policies aggregate and vertical_aggregate: FTPipeHD's weight aggregation.
#include <gmock/gmock.h>

#include "millrace/runtime/train/session.h"
#include "tests/base/caught.h"
#include "tests/runtime/train/train_testing.h"
#include "tests/support/files_and_output.h"
#include "tests/support/torch/tiny.h"
#include "tests/tools/verify/small_runs.h"

namespace millrace {
namespace {

using ::testing::Contains;
using ::testing::DoubleNear;
using ::testing::HasSubstr;
using ::testing::Pointwise;

// The identity, with one weight that starts at 0 and whose gradient is -1 for every sample.
class CountingLayer final : public Layer {
 public:
  using Layer::Layer;
  const char* kind() const override { return "counter"; }
  TensorSpec output(const TensorSpecs& inputs) const override { return inputs[0]; }
  std::vector<ParameterSpec> parameters() const override { return {{"w", {1}}}; }
  at::Tensor forward(const LayerContext& /*context*/, at::TensorList inputs,
                     const Tensors& /*weights*/, Tensors& /*saved*/) const override {
    return inputs[0].clone();
  }
  Tensors backward_input(const LayerContext& /*context*/, Tensors& /*saved*/,
                         const Tensors& /*weights*/, const at::Tensor& grad,
                         bool need_input_gradient, Tensors& kept) const override {
    kept = {grad};
    return need_input_gradient ? Tensors{grad} : Tensors{};
  }
  void backward_weight(const LayerContext& /*context*/, const Tensors& kept,
                       const Tensors& sums) const override {
    sums[0].sub_(kept[0].size(0));
  }
};

// The weights of three stages after segments of the given lengths. With lr = 1 an update adds 1.
std::vector<double> counters_after(const std::vector<int64_t>& segments, double interval,
                                   const char* policy = "aggregate") {
  Model model;
  model.name = "counters";
  model.input = {{1}, at::kDouble};
  model.target = {{1}, at::kDouble};
  model.loss = half_squared_error();
  for (const char* name : {"a", "b", "c"}) {
    model.append(std::make_unique<CountingLayer>(name));
  }
  Session session({.model = &model,
                   .plan = testing::plan_of(model, {1, 1, 1}, 1, "pipedream"),
                   .policy = policy,
                   .policy_options = {{"aggregate_every", interval}},
                   .train = testing::config_of(1, 1.0)});
  int64_t done = 0;
  for (const int64_t steps : segments) {
    done += session.train(testing::count_to(100), SampleOrder(100, 1, 1), 0, done, steps, {});
  }
  const auto state = testing::state_of(session);
  return {state.at("a.w").item<double>(), state.at("b.w").item<double>(),
          state.at("c.w").item<double>()};
}

auto are(const std::vector<double>& expected) { return Pointwise(DoubleNear(1e-12), expected); }

TEST(Aggregation, TakesTheArithmeticMeanOfTheLastVersions) {
  EXPECT_THAT(counters_after({3}, 4), are({3, 3, 3}));
  EXPECT_THAT(counters_after({4}, 4), are({(2 + 3 + 4) / 3.0, (3 + 4) / 2.0, 4}));
  // Each of the 24 means sets the stages back by 1, 0.5 and 0.
  EXPECT_THAT(counters_after({99}, 4), are({99 - 24, 99 - 12, 99}));
  // Version 1 is itself a mean, of versions 0 and 1.
  EXPECT_THAT(counters_after({2}, 1), are({(0 + 0.5 + 1.5) / 3, (0.5 + 1.5) / 2, 2}));
}

TEST(Aggregation, CountsTheStepsOfTheRunAndAveragesOnlyVersionsSinceADrain) {
  EXPECT_THAT(counters_after({1, 3}, 4), are({3, 3.5, 4}));
  EXPECT_THAT(counters_after({3, 1}, 4), are({3.5, 3.5, 4}));
}

TEST(Aggregation, UnderVerticalSyncEveryStageAveragesAsManyVersionsAsThereAreStages) {
  const char* policy = "vertical_aggregate";
  EXPECT_THAT(counters_after({3}, 4, policy), are({3, 3, 3}));
  // Each of the 24 means, the first of versions 2, 3 and 4, sets every stage back by 1.
  EXPECT_THAT(counters_after({99}, 4, policy), are({75, 75, 75}));
  EXPECT_THAT(counters_after({3, 1}, 4, policy), are({3.5, 3.5, 3.5}));
}

RunConfig aggregating(const std::vector<int>& replicas, double interval) {
  RunConfig config = small_run("mlp", "pipedream", replicas);
  config.data.options.set("samples", Value::of(135));
  config.parallel.policy = "aggregate";
  config.parallel.policy_options = {{"aggregate_every", interval}};
  return config;
}

VerifyResult verified(const RunConfig& config, bool as_configured = false) {
  static const TemporaryFolder cache;
  VerifyOptions options;
  options.steps = 11;
  options.as_configured = as_configured;
  options.check_backward = false;
  return verify(config, {.cache_dir = cache.path(), .profile_s = 0.0}, options);
}

TEST(Aggregation, AgreesWithTheReferenceAndWithThePredictedMemory) {
  for (const std::vector<int>& replicas : {std::vector{1, 1, 1, 1}, {3, 1, 1}, {1, 2}}) {
    SCOPED_TRACE(::testing::PrintToString(replicas));
    const VerifyResult result = verified(aggregating(replicas, 3));
    EXPECT_TRUE(result.equal) << explain(result);
    EXPECT_EQ(result.tolerance, 0);
    EXPECT_THAT(result.covered, Contains("weight aggregation every 3 steps"));
    // The prediction leaves out the padding between parameters.
    for (const VerifiedMemory& rank : result.memory) {
      if (rank.predicted.gradient_bytes > 0) {
        EXPECT_EQ(rank.measured.weight_bytes / rank.measured.gradient_bytes,
                  rank.predicted.weight_bytes / rank.predicted.gradient_bytes);
      }
    }
  }
  const VerifyResult float32 = verified(aggregating({2, 1, 1}, 2), true);
  EXPECT_TRUE(float32.equal) << explain(float32);
}

TEST(Aggregation, UnderVerticalSyncAgreesWithTheReference) {
  for (const std::vector<int>& replicas : {std::vector{1, 1, 1, 1}, {2, 2}, {2, 1, 1}}) {
    SCOPED_TRACE(::testing::PrintToString(replicas));
    RunConfig config = aggregating(replicas, 3);
    config.parallel.policy = "vertical_aggregate";
    config.parallel.update = UpdateRule::kStep;
    const VerifyResult result = verified(config);
    EXPECT_TRUE(result.equal) << explain(result);
    EXPECT_EQ(result.tolerance, 0);
    EXPECT_THAT(result.covered, Contains("weight aggregation every 3 steps"));
  }
}

TEST(Aggregation, VerifySaysWhenNoMeanWasTaken) {
  RunConfig config = aggregating({1}, 100);
  config.train.clip_norm = 0.01;
  const VerifyResult result = verified(config);
  EXPECT_TRUE(result.equal) << explain(result);
  EXPECT_THAT(result.not_covered, Contains(HasSubstr("lower aggregate_every")));
}

TEST(Aggregation, TheIntervalIsAWholeNumberOfSteps) {
  for (const double interval : {0.0, 2.5, 1e300}) {
    EXPECT_EQ(caught([&] {
                verified(aggregating({1, 1}, interval));
              }).key(),
              "parallel.aggregate_every");
  }
}

}  // namespace
}  // namespace millrace
