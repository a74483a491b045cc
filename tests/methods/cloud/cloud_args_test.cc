#include "millrace/methods/cloud/commands/cloud_args.h"

#include <gmock/gmock.h>

#include "tests/cli/cli_testing.h"

namespace millrace::cli {
namespace {

TEST(CloudArgsTest, TheCommandsNeedNoTorch) {
  for (const Parsed& result :
       {parsed({"cost", "x", "--cluster", "c", "--steps", "1", "--batch", "1"}),
        parsed({"job", "slurm", "x", "--run-dir", "d"}),
        parsed({"autoscale", "--cluster", "c", "--service-s", "1", "--load", "1"})}) {
    ASSERT_EQ(result.printed.status, -1) << result.printed.err;
    EXPECT_FALSE(needs_torch(result.options));
  }
}

TEST(CloudArgsTest, TheCommandsHaveTheirOwnHeading) {
  EXPECT_THAT(parsed({}).printed.out,
              ::testing::HasSubstr("\n\nRent machines\n  cost       simulate"));
}

}  // namespace
}  // namespace millrace::cli
