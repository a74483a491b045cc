#include "millrace/runtime/train/prepare/collective_choice.h"

#include <gtest/gtest.h>

namespace millrace {
namespace {

std::string run_collectives(const std::string& collective, const std::string& codec,
                            bool has_backend, const std::optional<Plan>& resumed = std::nullopt) {
  ParallelConfig config;
  config.collective = collective;
  config.codec = codec;
  const auto choice = internal::choose_run_collectives(config, has_backend, resumed);
  return choice.all_reduce + (choice.on_backend ? ", backend" : ", rank order");
}

TEST(RunCollectives, TheDefaultIsTheBackendWhereItCanServe) {
  EXPECT_EQ(run_collectives("auto", "none", true), "ring-or-native, backend");
  EXPECT_EQ(run_collectives("auto", "fp16", true), "auto, backend");
  EXPECT_EQ(run_collectives("auto", "none", false), "auto, backend");
}

TEST(RunCollectives, AnyOtherValueSumsShardsInRankOrder) {
  EXPECT_EQ(run_collectives("fastest", "none", true), "auto, rank order");
  EXPECT_EQ(run_collectives("ring", "none", true), "ring, rank order");
  EXPECT_EQ(run_collectives("native", "none", true), "native, rank order");
}

TEST(RunCollectives, AResumedRunKeepsItsSums) {
  Plan plan;
  plan.stages = {{.layers = {"only"}, .ranks = {0}}};
  const auto stored = [&plan] { return plan_from(Document{"plan.json", to_value(plan)}); };
  EXPECT_EQ(run_collectives("auto", "none", true, stored()), "auto, rank order");
  plan.backend_collectives = true;
  EXPECT_EQ(run_collectives("auto", "none", true, stored()), "ring-or-native, backend");
}

}  // namespace
}  // namespace millrace
