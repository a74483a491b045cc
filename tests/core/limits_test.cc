// Artifacts at and beyond their limits (docs/limits.md).
#include "millrace/core/limits.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <string>

#include "millrace/core/cluster.h"
#include "millrace/core/lr_schedule.h"
#include "millrace/core/pipedream_graph.h"
#include "millrace/core/plan.h"
#include "millrace/core/schedule.h"
#include "tests/core/core_testing.h"

namespace millrace::testing {
namespace {

using ::testing::HasSubstr;

template <typename Read>
std::string rejection_of(const Read& read, const Value& value) {
  const Error error = caught([&] { read(as_document(value)); });
  EXPECT_EQ(error.code(), ErrorCode::kInvalidArgument);
  return error.what();
}

Value json(const std::string& text) { return parse_json(text, "f.json").root; }

TEST(Limits, TheNumberOfStepsNeverWrapsAround) {
  TrainConfig config;
  config.epochs = int64_t{1} << 62;
  EXPECT_EQ(total_steps(config, 1), config.epochs);
  for (const int64_t steps_per_epoch : {2, 4, 5}) {
    EXPECT_THAT(caught([&] { total_steps(config, steps_per_epoch); }).what(),
                HasSubstr("limit of 9223372036854775807 steps"));
  }
  config.max_steps = 10;
  config.lr_schedule = "cosine";
  EXPECT_EQ(total_steps(config, 4), 10);
  EXPECT_DOUBLE_EQ(LrSchedule(config, 4).at(5), config.lr / 2);
}

TEST(Limits, AProfilesSumsFit) {
  Profile profile;
  profile.layers.resize(2);
  profile.layers[0].name = "a";
  profile.layers[1].name = "b";
  profile.samples_per_microbatch = 1;
  profile.layers[0].output_bytes = kProfileBytesLimit;
  const Value value = to_value(profile);
  EXPECT_EQ(profile_from(as_document(value)).layers, profile.layers);
  EXPECT_THAT(rejection_of(profile_from, with(value, "layers.1.output_bytes", Value::of(1))),
              HasSubstr("the limit is 1125899906842624"));
  EXPECT_THAT(
      rejection_of(profile_from, with(value, "layers.1.stash_bytes", Value::of(int64_t{1} << 62))),
      HasSubstr("at most 1125899906842624"));
  EXPECT_THAT(rejection_of(profile_from, with(value, "layers.1.forward_s", Value::of(1e308))),
              HasSubstr("at most 1e+15 seconds"));
  EXPECT_THAT(caught([&] { with_samples(profile, int64_t{1} << 62); }).what(),
              HasSubstr("the limit is 1125899906842624"));
  profile.layers.resize(kLayerLimit + 1);
  EXPECT_THAT(exceeded_limit(profile).value_or(""), HasSubstr("the limit is 100000"));
}

TEST(Limits, AClustersTimesAreFinite) {
  const Value value = to_value(free_cluster(2));
  EXPECT_THAT(rejection_of(cluster_from, with(value, "level.0.latency_s", Value::of(1e308))),
              HasSubstr("at most 1e+15 seconds"));
  for (const char* key : {"level.0.bandwidth_bytes_per_s", "device.relative_speed"}) {
    EXPECT_THAT(rejection_of(cluster_from, with(value, key, Value::of(1e-308))),
                HasSubstr("at least 1e-15"));
  }
}

TEST(Limits, APlanMayHaveManyRanksAndNoMoreThanTheLimit) {
  Plan plan;
  plan.workers = 200'000;
  plan.stages.push_back({{"a"}, {}});
  for (int rank = 0; rank < plan.workers; rank += 2) {
    plan.stages[0].ranks.push_back(rank);
  }
  EXPECT_TRUE(plan_from(as_document(to_value(plan))) == plan);
  EXPECT_THAT(
      rejection_of(plan_from, json(R"({"stages": [{"layers": ["a"], "ranks": [1048576]}]})")),
      HasSubstr("below 1048576"));
}

TEST(Limits, AScheduleIsRejectedBeforeItIsUnrolled) {
  const Value value = json(R"({"artifact": "schedule", "version": 1, "name": "s", "flush": false,
    "num_ranks": 1, "num_stages": 1, "num_microbatches": 1, "stage_ranks": [[0]],
    "period": ["0F0 0B0 0F0 0B0 0F1000000"]})");
  EXPECT_THAT(rejection_of(schedule_from, value), HasSubstr("limit of 4194304 actions"));
  EXPECT_THAT(rejection_of(schedule_from, with(with(value, "num_stages", Value::of(5)),
                                               "num_microbatches", Value::of(1 << 20))),
              HasSubstr("5 stages x 1,048,576 microbatches exceed the limit of 4194304"));
}

TEST(Limits, AGraphTxtHasBoundedLinesEdgesAndBytes) {
  const auto rejection = [](const std::string& text) {
    return caught([&] { profile_from_pipedream_graph(text, "g.txt", "m", 1); }).message();
  };
  const auto node = [](const std::string& start, const std::string& size) {
    return start +
           " -- forward_compute_time=1, backward_compute_time=1, parameter_size=0, "
           "activation_size=" +
           size + "\n";
  };
  EXPECT_THAT(rejection(std::string(2 << 20, ',')), HasSubstr("limit of 1048576 bytes"));
  EXPECT_THAT(rejection(node("a -- ReLU", "1e18")), HasSubstr("the limit is 1125899906842624"));
  EXPECT_THAT(rejection(node("a:b -- c", "1") + node("a -- b:c", "1")),
              HasSubstr("two nodes make the layer name `a:b:c`"));
  std::string many;
  for (int64_t i = 0; i <= kLayerLimit; ++i) {
    many += node(std::to_string(i) + " -- ReLU", "1");
  }
  EXPECT_THAT(rejection(many), HasSubstr("limit of 100000 nodes"));
}

}  // namespace
}  // namespace millrace::testing
