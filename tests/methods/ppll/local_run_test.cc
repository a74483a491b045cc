#include <gmock/gmock.h>

#include "millrace/methods/ppll/local_config.h"
#include "millrace/planning/config/load.h"
#include "millrace/planning/config/parse.h"
#include "tests/base/caught.h"
#include "tests/planning/config/config_testing.h"

namespace millrace {

extern const MethodConstraints ppll_constraints;

namespace {

constexpr const char* kPpllExample = "examples/ppll.toml";

TEST(LocalRun, ItsKeysAreWrittenAndReadBack) {
  const RunConfig config =
      read_run_config(kPpllExample, {"train.local.queue_depth=3", "train.local.classes=10"});
  const LocalConfig expected{.after = {"relu3"}, .classes = 10, .queue_depth = 3};
  EXPECT_TRUE(local_config_of(config.train) == expected);
  const Document written{"config.toml", to_value(config)};
  EXPECT_TRUE(local_config_of(run_config_from(written, WorkloadSource::kConfig).train) == expected);
  EXPECT_EQ(checked_config(config, WorkloadSource::kConfig).parallel, config.parallel);
}

TEST(LocalRun, RejectsWhatPpllCannotRunAtItsKey) {
  const std::vector<std::pair<std::vector<std::string>, std::string>> cases = {
      {{"train.local.blocks=3"}, "train.local.blocks"},
      {{"train.local.after=[]"}, "train.local.after"},
      {{"train.local.queue_depth=0"}, "train.local.queue_depth"},
      {{"train.local.queue_depth=2", "parallel.schedule=1f1b"}, "train.local"},
      {{"parallel.plan=auto"}, "parallel.plan"},
      {{"parallel.plan=pipedream"}, "parallel.plan"},
      {{"parallel.replicas=2"}, "parallel.replicas"},
      {{"parallel.workers=3", "parallel.stages=3"}, "parallel.stages"},
      {{"parallel.microbatches=2"}, "parallel.microbatches"},
      {{"parallel.replan=once"}, "parallel.replan"},
  };
  for (const auto& each : cases) {
    EXPECT_EQ(caught([&] { read_run_config(kPpllExample, each.first); }).key(), each.second);
  }
  const Error without_heads =
      caught([] { read_run_config("examples/pipeline.toml", {"parallel.schedule=ppll"}); });
  EXPECT_THAT(without_heads.message(), ::testing::HasSubstr("[train.local]"));
}

TEST(LocalRun, ItsKeysMatchTheParser) {
  for (const RunKey& key : keys_with_prefix("train.local.")) {
    expect_key_matches_parser(key, "[train.local]", [](RunConfig& config) {
      LocalConfig local = local_config_of(config.train).value();
      local.queue_depth = local.queue_depth.value_or(kDefaultQueueDepth);
      set_local_config(config.train, local);
    });
  }
}

TEST(LocalRun, EveryConstraintRejectsItsPairAndNeitherHalf) {
  const std::vector<ConflictCase> cases = {
      {{"train.local={}"}, {"train.precision=bf16"}, {}, "train.precision"},
      {{"train.local={}"}, {"train.device=cuda"}, {}, "train.device"},
      {{"train.local={}"}, {}, {.tensor_parallel = 2}, "parallel.split"},
      {{"train.local={}"}, {"emulate.time_scale=2"}, {}, "train.local"},
  };
  expect_conflicts(ppll_constraints.rows, cases);
}

}  // namespace
}  // namespace millrace
