#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "tests/tools/verify/small_runs.h"

namespace millrace {
namespace {

using ::testing::HasSubstr;

RunConfig small_spikepipe_run(int stages) {
  RunConfig config = small_run("snn", "spikepipe", std::vector<int>(stages, 1));
  config.model.options.set("hidden", Value::of(8));
  config.data.options.set("height", Value::of(8));
  config.data.options.set("width", Value::of(8));
  config.parallel.replicas = {1};
  config.parallel.microbatches = 1;
  config.train.batch = 4;
  return config;
}

// The first of four stages reads updated weights from step 7 on.
TEST(VerifySpikepipe, EqualsDelayedSgdBitwise) {
  for (const int stages : {2, 4}) {
    const VerifyResult result =
        verify(small_spikepipe_run(stages), {.profile_s = 0.0}, {.steps = 12});
    EXPECT_TRUE(result.equal) << stages << " stages: " << explain(result);
    EXPECT_EQ(result.steps, 12);
    EXPECT_EQ(result.tolerance, 0);
    EXPECT_THAT(result.oracle, HasSubstr("2(S-1-s)"));
  }
}

TEST(VerifySpikepipe, FiniteDifferencesCheckTheSurrogateGradients) {
  const VerifyResult result =
      verify(small_spikepipe_run(2), {.profile_s = 0.0}, {.steps = 1, .check_backward = true});
  EXPECT_TRUE(result.equal) << explain(result);
  EXPECT_THAT(result.not_covered, ::testing::Not(::testing::Contains(HasSubstr("layer lif"))));
}

}  // namespace
}  // namespace millrace
