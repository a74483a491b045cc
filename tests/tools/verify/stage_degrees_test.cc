// Stages of different tensor-parallel degrees give the gradients of one process.
#include <gmock/gmock.h>

#include <string>

#include "tests/tools/verify/small_runs.h"

namespace millrace {
namespace {

// GPT on three ranks, cut before the first layer whose name ends so. One stage has degree 2.
VerifyResult verify_with_two_degrees(const std::string& cut, int split_stage, bool tied = false) {
  RunConfig config = small_run("gpt", "1f1b", {1, 1});
  config.model.options.set("tied", Value::of(tied));
  config.parallel.workers = 3;
  Plan plan;
  plan.workers = 3;
  plan.microbatches = config.parallel.microbatches;
  plan.split_parts = 2;
  plan.stages.resize(2);
  plan.stages[split_stage].ranks = {0, 1};
  plan.stages[1 - split_stage].ranks.push_back(2);
  plan.stages[1 - split_stage].split_parts = 1;
  const Workload workload = load_workload(config);
  int stage = 0;
  for (const std::string& layer : workload.model.layer_names()) {
    stage = layer.ends_with(cut) ? 1 : stage;
    plan.stages[stage].layers.push_back(layer);
  }
  PrepareOptions preparation{.profile_s = 0.0};
  preparation.plan = plan;
  VerifyOptions options;
  options.steps = 2;
  return verify(config, preparation, options);
}

TEST(StageDegrees, MayChangeBetweenBlocks) {
  for (const int split_stage : {0, 1}) {
    const VerifyResult result = verify_with_two_degrees("norm2", split_stage);
    EXPECT_TRUE(result.equal) << explain(result);
  }
}

TEST(StageDegrees, MayNotSeparateABlockOrATiedWeight) {
  using ::testing::HasSubstr;
  using ::testing::ThrowsMessage;
  EXPECT_THAT([] { verify_with_two_degrees("fc2", 0); },
              ThrowsMessage<Error>(HasSubstr("sharded")));
  EXPECT_THAT([] { verify_with_two_degrees("fc2", 1); },
              ThrowsMessage<Error>(HasSubstr("sharded")));
  EXPECT_THAT([] { verify_with_two_degrees("norm2", 0, true); },
              ThrowsMessage<Error>(HasSubstr("same tensor-parallel degree")));
}

}  // namespace
}  // namespace millrace
