// A run whose layers cannot train on the last step of an epoch is rejected before it starts.
#include <gmock/gmock.h>

#include "millrace/runtime/train/prepare.h"
#include "tests/base/caught.h"
#include "tests/support/files_and_output.h"

namespace millrace {
namespace {

using ::testing::HasSubstr;

// On 8x8 images, the last batch norm layers of resnet18 see one value per sample and channel.
RunConfig small_resnet(int64_t samples) {
  RunConfig config;
  config.name = "last-step";
  config.model.name = "resnet18";
  config.model.options.set("width", Value::of(2));
  config.data.name = "synthetic";
  config.data.options.set("samples", Value::of(samples));
  config.data.options.set("test_samples", Value::of(8));
  config.data.options.set("height", Value::of(8));
  config.data.options.set("width", Value::of(8));
  config.parallel.microbatches = 4;
  config.train.batch = 16;
  return config;
}

ResolvedRun prepared(const RunConfig& config) {
  static const TemporaryFolder cache;
  return prepare(config, {.cache_dir = cache.path(), .profile_s = 0.0});
}

TEST(LastStep, AMicrobatchOfOneValueForBatchNormIsRejected) {
  const Error error = caught([&] { prepared(small_resnet(33)); });
  EXPECT_EQ(error.code(), ErrorCode::kInvalidArgument);
  EXPECT_THAT(error.message(), HasSubstr("a microbatch of only 1"));
  EXPECT_THAT(error.message(), HasSubstr("(batch_norm2d)"));
  EXPECT_THAT(error.message(), HasSubstr("drop_last = true"));
}

TEST(LastStep, AShortOneGoesToFewerMicrobatches) {
  const ResolvedRun run = prepared(small_resnet(39));
  EXPECT_THAT(microbatch_sizes(run.model(), 7, 4), ::testing::ElementsAre(3, 2, 2, 0));
}

TEST(LastStep, PassesIfTheStepIsLargeEnoughDroppedOrNeverReached) {
  EXPECT_NO_THROW(prepared(small_resnet(40)));
  RunConfig dropped = small_resnet(33);
  dropped.train.drop_last = true;
  EXPECT_NO_THROW(prepared(dropped));
  RunConfig short_run = small_resnet(33);
  short_run.train.max_steps = 2;
  EXPECT_NO_THROW(prepared(short_run));
  short_run.train.max_steps = 3;
  EXPECT_THROW(prepared(short_run), Error);
}

}  // namespace
}  // namespace millrace
