// verify in float32, with weights tied across stages, and what it says it covered.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "millrace/tools/verify/verify.h"
#include "tests/tools/verify/small_runs.h"

namespace millrace {
namespace {

using ::testing::Contains;
using ::testing::HasSubstr;

VerifyResult verify_small(const RunConfig& config, bool as_configured,
                          Break fault = Break::kNothing) {
  return verify(config, {.profile_s = 0.0},
                {.steps = 4, .fault = fault, .as_configured = as_configured});
}

void expect_float32_passes_and_fault_fails(const RunConfig& config) {
  const VerifyResult result = verify_small(config, true);
  EXPECT_TRUE(result.equal) << explain(result);
  EXPECT_EQ(result.tolerance, 1e-4);
  EXPECT_THAT(result.covered, Contains(HasSubstr("in float32")));
  EXPECT_FALSE(verify_small(config, true, Break::kScale).equal);
}

TEST(VerifyFloat32, HoldsWithAndWithoutAFlush) {
  for (const char* schedule : {"1f1b", "pipedream"}) {
    SCOPED_TRACE(schedule);
    expect_float32_passes_and_fault_fails(small_run("mlp", schedule, {2, 1}));
  }
}

TEST(VerifyFloat32, FindsBrokenStashing) {
  EXPECT_FALSE(verify_small(small_run("mlp", "pipedream", {1, 1}), true, Break::kStash).equal);
}

// The true gradient of attention's key bias is zero, so Adam updates it from rounding errors.
TEST(VerifyFloat32, HoldsForAdamWhereTrueGradientsAreZero) {
  RunConfig config = small_run("gpt", "1f1b", {2, 2});
  config.train.optimizer = "adam";
  config.train.momentum.reset();
  config.train.lr = 0.01;
  config.train.clip_norm = 0.1;
  expect_float32_passes_and_fault_fails(config);
}

TEST(VerifyFloat32, HoldsForSynchronousRulesAndRejectsOthers) {
  RunConfig config = small_run("mlp", "1f1b", {2});
  for (const char* rule : {"local-sgd", "pipe-sgd"}) {
    SCOPED_TRACE(rule);
    config.parallel.rule = rule;
    expect_float32_passes_and_fault_fails(config);
  }
  config.parallel.rule = "asgd";
  try {
    verify_small(config, true);
    FAIL() << "not rejected";
  } catch (const Error& error) {
    EXPECT_EQ(error.code(), ErrorCode::kUnsupported);
    EXPECT_THAT(error.message(), HasSubstr("in float32"));
  }
}

RunConfig tied_gpt(const std::string& schedule, const std::vector<int>& replicas) {
  RunConfig config = small_run("gpt", schedule, replicas);
  config.model.options.set("tied", Value::of(true));
  return config;
}

void expect_tied_agrees(const RunConfig& config, bool as_configured = false) {
  const VerifyResult result = verify_small(config, as_configured);
  EXPECT_TRUE(result.equal) << explain(result);
  EXPECT_THAT(result.covered, Contains(HasSubstr("tied weights")));
}

TEST(VerifyTied, AgreesOnEveryLayout) {
  for (const char* schedule : {"1f1b", "zb-h1"}) {
    for (const std::vector<int>& replicas : {std::vector<int>{1, 1}, {2, 2}}) {
      SCOPED_TRACE(fmt::format("{} with {} replicas", schedule, replicas.front()));
      expect_tied_agrees(tied_gpt(schedule, replicas));
    }
  }
  expect_tied_agrees(tied_gpt("1f1b", {2, 1}));
}

TEST(VerifyTied, AgreesBitForBitWithoutAFlush) {
  struct Layout {
    const char* schedule;
    const char* policy;
    std::vector<int> replicas;
  };
  const std::vector<Layout> layouts = {
      {"pipedream", "stash", {1, 1, 1}},    {"pipedream", "stash", {1, 2}},
      {"pipedream", "extrapolate", {2, 1}}, {"pipedream-2bw", "extrapolate", {2, 2}},
      {"pipedream-2bw", "stash", {1, 1}},   {"i-timeprest", "blend", {1, 1}}};
  for (const Layout& layout : layouts) {
    SCOPED_TRACE(fmt::format("{} with {}", layout.schedule, layout.policy));
    RunConfig config = tied_gpt(layout.schedule, layout.replicas);
    config.parallel.policy = layout.policy;
    config.train.batch = 4;
    const VerifyResult result = verify(config, {.profile_s = 0.0}, {.steps = 9});
    EXPECT_TRUE(result.equal) << explain(result);
    EXPECT_EQ(result.steps, 9);
    EXPECT_EQ(result.tolerance, 0);
    EXPECT_THAT(result.covered, Contains(HasSubstr("tied weights")));
  }
}

TEST(VerifyTied, HoldsInFloat32WithRecomputationAndWithoutAFlush) {
  RunConfig config = tied_gpt("pipedream-2bw", {1, 1});
  config.parallel.policy = "extrapolate";
  config.parallel.recompute = Recompute::kStage;
  expect_float32_passes_and_fault_fails(config);
}

TEST(VerifyTied, AgreesWhenSharded) {
  for (const Shard shard : {Shard::kZero1, Shard::kZero3}) {
    SCOPED_TRACE(static_cast<int>(shard));
    RunConfig config = tied_gpt("1f1b", {2, 2});
    config.parallel.shard = shard;
    expect_tied_agrees(config);
    config.train.clip_norm = 0.05;
    expect_tied_agrees(config);
  }
}

TEST(VerifyTied, CountsOnceInTheClippingNorm) {
  RunConfig config = tied_gpt("1f1b", {2, 1});
  config.train.clip_norm = 0.05;
  expect_tied_agrees(config);
  expect_tied_agrees(config, true);
}

TEST(VerifyCoverage, NamesWhatTheDefaultLeavesOut) {
  RunConfig config = small_run("mlp", "1f1b", {2});
  config.parallel.codec = "bf16";
  const VerifyResult result = verify_small(config, false);
  EXPECT_EQ(result.tolerance, 1e-9);
  EXPECT_THAT(result.covered, Contains(HasSubstr("in float64")));
  for (const char* text : {"dtype float32", "codec bf16", "communication backends"}) {
    EXPECT_THAT(result.not_covered, Contains(HasSubstr(text)));
  }
}

}  // namespace
}  // namespace millrace
