// verify accepts every plan that planner auto may choose.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <set>
#include <string>

#include "millrace/rule/rule.h"
#include "millrace/verify/verify.h"
#include "tests/verify/small_runs.h"

namespace millrace {
namespace {

using ::testing::ElementsAre;
using ::testing::IsSupersetOf;

// Only the rule is open, so that all candidates are among the ten that auto reports. Which of them
// wins depends on measured times.
RunConfig run_with_open_rule(const std::string& schedule) {
  RunConfig config = small_run("mlp", schedule, {2});
  config.parallel.plan = "auto";
  config.parallel.free = {"rule"};
  return config;
}

// Verifies the run, and returns the rules of the plans that auto ranked.
std::set<std::string> verified_with_ranked_rules(const RunConfig& config) {
  std::set<std::string> ranked;
  PrepareOptions options{.profile_s = 0.0};
  options.callback.on_detail = [&ranked](const std::string& note) {
    for (const RuleEntry& rule : rules()) {
      if (note.find(", rule " + rule.name + ",") != std::string::npos) {
        ranked.insert(rule.name);
      }
    }
  };
  const VerifyResult result = verify(config, options, {.steps = 3});
  EXPECT_TRUE(result.equal) << explain(result);
  return ranked;
}

TEST(VerifyAuto, WithAFlushEachCandidateRuleHasAReference) {
  RunConfig config = run_with_open_rule("1f1b");
  const std::set<std::string> ranked = verified_with_ranked_rules(config);
  EXPECT_THAT(ranked, IsSupersetOf({"bsp", "gradient-flow"}));
  EXPECT_FALSE(ranked.contains("bsp-average"));  // Adam would take other steps under it
  config.parallel.free.clear();
  for (const std::string& rule : ranked) {
    config.parallel.rule = rule;
    EXPECT_THAT(verified_with_ranked_rules(config), ElementsAre(rule));
  }
}

TEST(VerifyAuto, WithoutAFlushOnlyBspIsACandidate) {
  EXPECT_THAT(verified_with_ranked_rules(run_with_open_rule("pipedream")), ElementsAre("bsp"));
}

TEST(VerifyAuto, WithTensorParallelismOnlyBspIsACandidate) {
  RunConfig config = run_with_open_rule("1f1b");
  config.parallel.workers = 4;
  config.parallel.split = "tensor";
  config.parallel.split_parts = 2;
  EXPECT_THAT(verified_with_ranked_rules(config), ElementsAre("bsp"));
}

}  // namespace
}  // namespace millrace
