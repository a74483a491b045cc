// verify in float32, with weights tied across stages, and what it says it covered.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "millrace/verify/verify.h"
#include "tests/verify/small_runs.h"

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
